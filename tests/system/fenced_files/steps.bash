# Given to bash as BASH_ENV, this file pauses the unchanged recipe before each command that uses the directory. It prints each step on descriptor 9,
# and waits for a line on descriptor 8.
unset BASH_ENV

step() { echo "step $1" >&9 && read -r _ <&8; }

before_command() {
  case $BASH_COMMAND in
    trap* | *'$('*) ;; # a substitution comes here again, from its subshell
    *'$dir'* | *'$draft'*) [[ ${FUNCNAME[1]} == ls ]] || step "$BASH_COMMAND" ;;
  esac
}

# The worst listing that POSIX allows: it misses each name that is created or deleted while it runs.
ls() {
  local at_start=("${*: -1}"*) at_end listed
  step "within ls"
  at_end=$(command ls "$@")
  for listed in $at_end; do
    [[ " ${at_start[*]} " != *"/$listed "* ]] || echo "$listed"
  done
}

set -o functrace
trap before_command DEBUG
