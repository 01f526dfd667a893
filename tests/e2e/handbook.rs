//! Runs every command of `docs/operating.md` and then of `docs/security.md`, in their order, as one
//! story.
//!
//! Each machine of the documents is a folder and an address of this machine, so `/etc`, `/var/lib`
//! and `10.0.0.1` are replaced in the commands. A machine has its own groups and its own working
//! directory. A new one has only the files of a release. The programs that need root are scripts,
//! which fail where the real ones do. The suite `packages` uses the real ones.
//!
//! Comments in the documents stand for what has no command. `lost: NAMES` kills what runs on these
//! machines, and deletes their disks. `copied: FILES` copies files from the operator's machine to
//! the machines of the next block. `installed: NAMES` repeats the first block of `lease-1` or
//! `store-9` on these machines. `retried: REASON` repeats the next command until it succeeds.
//!
//! In a block, the lines above `# on NAMES` run on the operator's machine, before each named one.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::{Pid, Signal, kill_process};

use crate::harness::patient::write_script;
use crate::harness::{binary, wait_for};

/// How long the story keeps a new cluster closed. The document says 2m.
const GRACE_PERIOD: &str = "11s";

/// `systemctl COMMAND [--now] UNIT` for one machine. The groups of the unit must exist. The unit
/// runs as a user of its own, so other users must be able to read its config and the files that the
/// config names. A timer never fires.
const SYSTEMCTL: &str = r#"#!/bin/bash
set -eu
command=$1 unit=${!#}
[[ $unit != *.timer ]] || exec test -f "$MACHINE/etc/systemd/system/$unit"
pid=$MACHINE/$unit.pid log=$MACHINE/$unit.log file=$MACHINE/etc/systemd/system/$unit.service
if [ "$command" != enable ] && [ "$command" != start ]; then
  kill -TERM "$(cat "$pid")"
  while kill -0 "$(cat "$pid")" 2> /dev/null; do sleep 0.05; done
fi
[ "$command" != stop ] || exit 0
for group in $(sed -En 's/^(User|Group|SupplementaryGroups)=//p' "$file"); do
  grep -qsx "$group" "$MACHINE/etc/group" || { echo "$unit: there is no group $group" >&2; exit 1; }
done
line=$(sed -n 's/^ExecStart=//p' "$file")
if grep -qx Type=oneshot "$file"; then
  mkdir -p "$MACHINE/var/lib/$unit"
  unset "${!LEASEHOLD_@}"
  set -a
  . "$(sed -n 's/^EnvironmentFile=//p' "$file")"
  exec $line
fi
[ "$unit" != leasehold-server ] || export LEASEHOLD__NAME=${MACHINE##*/}
config=${line##* }
for needed in "$config" $(grep -o "$MACHINE/etc/[^\"]*" "$config"); do
  [ "$(find "$needed" -perm -o=r)" ] || { echo "$unit cannot read $needed" >&2; exit 1; }
done
mkdir -p "$MACHINE/var/lib"
: > "$log"
$line 2>> "$log" < /dev/null > /dev/null &
echo $! > "$pid"
until grep -q listening "$log"; do kill -0 $!; sleep 0.05; done
"#;

const GROUPADD: &str = r#"#!/bin/bash
mkdir -p "$MACHINE/etc" && echo "${!#}" >> "$MACHINE/etc/group"
"#;

/// `install -m 640 -g GROUP` needs the group. Only root can give a file to any group, so this
/// script lets all users read it.
const INSTALL: &str = r#"#!/bin/bash
set -eu
if [ "$1 $2 $3" = "-m 640 -g" ]; then
  grep -qsx "$4" "$MACHINE/etc/group" || { echo "install: there is no group $4" >&2; exit 1; }
  set -- -m 644 "${@:5}"
fi
command -p install "$@"
"#;

/// `leasehold status` fails while a node does not answer, which happens on a busy machine.
const STATUS: &str = r#"leasehold() {
  [ "$1" = status ] || { command leasehold "$@"; return; }
  for _ in $(seq 50); do command leasehold "$@" && return; sleep 0.2; done
  return 1
}"#;

/// `apt install -y FILE` installs the command that these tests were built with, the units, the
/// configs and the group.
const APT: &str = r#"#!/bin/bash
set -eu
[ "$1 $2" = "install -y" ]
[ -f "$3" ]
ln -sf "$BUILT" "$MACHINE/usr/bin/leasehold"
[ ! -d "$MACHINE/etc/leasehold" ] || exit 0
cd "$MACHINE"
install -D -t usr/libexec "$SOURCES/deploy/packages/leasehold-backup"
install -D -m 644 -t etc/systemd/system "$SOURCES"/deploy/systemd/*
install -D -m 644 -t etc/leasehold "$SOURCES"/deploy/packages/*.{toml,env}
sed -Ei "s,/(etc|usr|var/lib)/,$MACHINE&,g" etc/systemd/system/* etc/leasehold/*
groupadd leasehold
"#;

/// Unpacks the part of the archive that the document uses.
const TAR: &str = r#"#!/bin/bash
set -eu
[ -f "$2" ]
ln -s "$BUILT" "$4/leasehold"
ln -s "$SOURCES/deploy/systemd" "$4/systemd"
ln -s "$SOURCES/deploy/packages/leasehold-backup" "$4"
install -D -t "$4/etc" "$SOURCES"/deploy/packages/*.{toml,env}
"#;

/// `deploy/release packages`.
const RELEASE: &str = r#"#!/bin/bash
mkdir -p target/dist && touch target/dist/leasehold_1.0.0_amd64.deb
"#;

struct Story {
    folder: tempfile::TempDir,
    /// The first three bytes of the machines' addresses.
    network: String,
    machines: BTreeSet<String>,
    /// The id of the newest cluster, as the command has printed it.
    cluster: String,
}

impl Story {
    fn begin() -> Self {
        let folder = tempfile::tempdir().unwrap();
        // Two stories at the same time need other addresses.
        static STORIES: AtomicU32 = AtomicU32::new(0);
        let id = 2 * std::process::id() + STORIES.fetch_add(1, Ordering::Relaxed);
        let network = format!("127.{}.{}", 1 + id % 250, id / 250 % 250);
        fs::create_dir(folder.path().join("bin")).unwrap();
        let scripts = [
            ("systemctl", SYSTEMCTL),
            ("groupadd", GROUPADD),
            ("install", INSTALL),
            ("apt", APT),
            ("tar", TAR),
        ];
        for (name, script) in scripts {
            write_script(&folder.path().join("bin").join(name), script);
        }
        Self { folder, network, machines: BTreeSet::new(), cluster: String::new() }
    }

    fn disk(&self, machine: &str) -> PathBuf {
        self.folder.path().join(machine)
    }

    /// The working directory of a machine. Makes the machine if it is new.
    fn home(&mut self, machine: &str) -> PathBuf {
        let home = self.disk(machine).join("root");
        if self.machines.insert(machine.to_owned()) {
            fs::create_dir_all(self.disk(machine).join("usr/bin")).unwrap();
            fs::create_dir_all(home.join("deploy")).unwrap();
            if machine == "here" {
                write_script(&home.join("deploy/release"), RELEASE);
            } else {
                for file in ["leasehold_1.0.0_amd64.deb", "leasehold-1.0.0-linux-x86_64.tar.gz"] {
                    fs::write(home.join(file), "").unwrap();
                }
            }
        }
        home
    }

    /// Runs the steps of a document. Calls `before_loss` before machines are lost. Returns the
    /// number of blocks that ran.
    fn follow(&mut self, document: &str, mut before_loss: impl FnMut(&mut Self)) -> usize {
        let mut blocks = 0;
        for step in steps(document) {
            match step {
                Step::Lose(machines) => {
                    before_loss(self);
                    machines.iter().for_each(|machine| self.lose(machine));
                }
                Step::Run(block) => {
                    block.machines.iter().for_each(|machine| self.run_block(machine, &block));
                    blocks += block.machines.len();
                }
            }
        }
        blocks
    }

    fn run_block(&mut self, machine: &str, block: &Block) {
        if let Some(files) = &block.copied {
            let home = self.home(machine);
            self.run("here", &format!("cp --parents {files} {}", home.display()));
        }
        self.run("here", &block.before);
        self.run(machine, &as_on(machine, &block.machines[0], &block.commands));
    }

    /// Runs commands on a machine. Each one must succeed. Exported variables last until the next
    /// commands there.
    fn run(&mut self, machine: &str, commands: &str) -> Output {
        let (disk, home) = (self.disk(machine), self.home(machine));
        let mut commands = commands.replace("10.0.0.", &format!("{}.", self.network));
        commands = commands.replace("--grace-period 2m", &format!("--grace-period {GRACE_PERIOD}"));
        for folder in ["/etc/", "/var/lib/", "/usr/"] {
            commands = commands.replace(&format!(" {folder}"), &format!(" $MACHINE{folder}"));
        }
        commands = commands.replace("leasehold-7f3c9a12e04b55d1", &self.cluster);
        let variables = disk.join("variables");
        let variables = variables.display();
        let script = format!(
            "set -euo pipefail\numask 022\n{STATUS}\n[ ! -f {variables} ] || . {variables}\n\
             {commands}\nexport -p > {variables}\n"
        );
        let path = format!(
            "{}:{}:{}",
            disk.join("usr/bin").display(),
            self.folder.path().join("bin").display(),
            std::env::var("PATH").unwrap()
        );
        let output = Command::new("bash")
            .args(["-c", &script])
            .current_dir(home)
            .env("PATH", path)
            .env("MACHINE", &disk)
            .env("BUILT", binary())
            .env("SOURCES", root())
            .stdin(Stdio::null())
            .output()
            .unwrap();
        assert!(output.status.success(), "{machine}:\n{commands}\n{output:#?}\n{}", self.logs());
        let printed = String::from_utf8_lossy(&output.stdout);
        let mut ids =
            printed.lines().filter_map(|line| line.strip_prefix("cluster ")?.split_once(':'));
        if let Some((id, _)) = ids.next_back() {
            self.cluster = id.to_owned();
        }
        output
    }

    fn kill(&self, machine: &str) {
        for unit in ["leasehold-server", "leasehold-store"] {
            let pid = fs::read_to_string(self.disk(machine).join(format!("{unit}.pid")));
            let pid = pid.ok().and_then(|pid| Pid::from_raw(pid.trim().parse().ok()?));
            let Some(pid) = pid else { continue };
            let _ = kill_process(pid, Signal::KILL);
            wait_for("a killed process to end", || {
                let state = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
                state.map_or(true, |state| state.contains(") Z ")).then_some(())
            });
        }
    }

    fn lose(&mut self, machine: &str) {
        assert!(self.machines.remove(machine), "{machine} has a disk to lose");
        self.kill(machine);
        fs::remove_dir_all(self.disk(machine)).unwrap();
    }

    fn logs(&self) -> String {
        let mut logs = String::new();
        for machine in &self.machines {
            for unit in ["leasehold-server", "leasehold-store"] {
                let log = fs::read_to_string(self.disk(machine).join(format!("{unit}.log")));
                let log = log.unwrap_or_default();
                let last: Vec<&str> = log.lines().rev().take(8).collect();
                let last: Vec<&str> = last.into_iter().rev().collect();
                logs += &format!("--- {machine} {unit}\n{}\n", last.join("\n"));
            }
        }
        logs
    }
}

impl Drop for Story {
    fn drop(&mut self) {
        self.machines.iter().for_each(|machine| self.kill(machine));
    }
}

/// A part of the document that the story must act on.
enum Step {
    Run(Block),
    Lose(Vec<String>),
}

#[derive(Clone)]
struct Block {
    machines: Vec<String>,
    copied: Option<String>,
    /// The operator's commands before each machine.
    before: String,
    /// The commands of the first machine.
    commands: String,
}

/// The first block that runs on this machine.
fn installation<'a>(steps: &'a [Step], machine: &str) -> &'a Block {
    let found = steps.iter().find_map(|step| match step {
        Step::Run(block) if block.machines[0] == machine => Some(block),
        _ => None,
    });
    found.unwrap()
}

/// The machines that a line names.
fn machines_in(line: &str) -> Vec<String> {
    let words = line.split(|c: char| !c.is_ascii_alphanumeric() && c != '-');
    let named = words.filter(|word| word.starts_with("lease-") || word.starts_with("store-"));
    named.map(str::to_owned).collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize().unwrap()
}

fn steps(document: &str) -> Vec<Step> {
    let document = fs::read_to_string(root().join("docs").join(document)).unwrap();
    let (mut steps, mut copied, mut retried) = (Vec::new(), None, false);
    let mut lines = document.lines().map(str::trim_start);
    while let Some(line) = lines.next() {
        if let Some(lost) = line.strip_prefix("<!-- lost: ") {
            steps.push(Step::Lose(machines_in(lost)));
        } else if let Some(files) = line.strip_prefix("<!-- copied: ") {
            copied = Some(files.trim_end_matches("-->").to_owned());
        } else if let Some(named) = line.strip_prefix("<!-- installed: ") {
            let machines = machines_in(named);
            let first = if machines[0] == "store-9" { "store-9" } else { "lease-1" };
            let block = installation(&steps, first).clone();
            let commands = as_on(&machines[0], first, &block.commands);
            steps.push(Step::Run(Block { machines, commands, ..block }));
        } else if line.starts_with("<!-- retried: ") {
            retried = true;
        } else if line == "```sh" {
            let block: Vec<&str> = lines.by_ref().take_while(|line| *line != "```").collect();
            let (start, machines) = match block.iter().position(|line| line.starts_with("# on ")) {
                Some(start) => (start, machines_in(block[start])),
                None => (0, vec!["here".to_owned()]),
            };
            let (before, mut commands) = (block[..start].join("\n"), block[start..].join("\n"));
            if std::mem::take(&mut retried) {
                commands = format!("until {commands}; do [ $SECONDS -lt 60 ]; sleep 0.2; done");
            }
            steps.push(Step::Run(Block { machines, copied: copied.take(), before, commands }));
        }
    }
    steps
}

/// The commands for the first machine, as another one must run them.
fn as_on(machine: &str, first: &str, commands: &str) -> String {
    let number = |name: &str| name.rsplit('-').next().unwrap_or_default().to_owned();
    let address = |name: &str| format!("10.0.0.{}:", number(name));
    commands.replace(first, machine).replace(&address(first), &address(machine))
}

#[test]
#[ignore = "needs Linux, bash, openssl and GNU tools: tests/run privileged"]
fn every_command_of_the_handbook_works_in_its_order() {
    let mut story = Story::begin();
    // What must hold whenever the cluster grants again: tokens grow, and the store refuses the old
    // ones.
    let mut tokens: Vec<u64> = Vec::new();
    // Each token is that of the last holder before a loss.
    let blocks = story.follow("operating.md", |story| tokens.push(acquired(story)));
    assert!(blocks > 25 && tokens.len() == 3, "{blocks} blocks, {tokens:?}");
    let last = acquired(&mut story);
    tokens.push(last);
    assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");

    assert!(story.follow("security.md", |_| ()) > 2);
    // The application has no rule for this resource, and the store wants a proof with each token.
    refused(&mut story, 77, "leasehold acquire a --cert certs/reports.pem --key certs/reports.key");
    let complaint = refused(&mut story, 77, &format!("leasehold data put a b c --token {last}"));
    assert!(complaint.contains("proof"), "{complaint}");

    // Without proofs, only the store's floor refuses the old tokens.
    edit_configs(&mut story, "s/^(access|grant_keys) /#&/");
    for old in &tokens[..tokens.len() - 1] {
        let write = format!(
            "code=0; leasehold data put jobs/report status late --token {old} || code=$?; \
             [ $code = 73 ]"
        );
        story.run("here", &write);
    }
    let status = format!("leasehold data put jobs/report status new --token {last}");
    story.run("here", &status);

    // A running cluster gets access rules and grant keys.
    edit_configs(&mut story, "s/^#(access|grant_keys) /\\1 /");
    refused(&mut story, 77, &status);
    story.run("here", "leasehold lock a -- leasehold data put a b c");
}

/// Applies a `sed` script to the config of each server, and restarts one after another.
fn edit_configs(story: &mut Story, script: &str) {
    for machine in ["lease-1", "lease-2", "lease-3", "store-9"] {
        let unit = if machine == "store-9" { "store" } else { "server" };
        let edit = format!("sed -Ei '{script}' /etc/leasehold/*.toml");
        story.run(machine, &format!("{edit}\nsystemctl restart leasehold-{unit}"));
    }
}

/// Installs one node as the document says, with the operator's steps before it.
fn start_one(story: &mut Story) {
    for step in steps("operating.md").iter().take(3) {
        let Step::Run(block) = step else { panic!("the document begins with a loss") };
        story.run_block(&block.machines[0], block);
    }
    let variables = "export LEASEHOLD_ENDPOINTS=10.0.0.1:7100 LEASEHOLD_CA=certs/ca.pem \
                     LEASEHOLD_CERT=certs/operator.pem LEASEHOLD_KEY=certs/operator.key";
    story.run("here", variables);
}

/// Runs a command that must fail with this status, and returns its complaint.
fn refused(story: &mut Story, status: u8, command: &str) -> String {
    let checked = format!("code=0; {command} 2>&1 || code=$?; [ $code = {status} ]");
    String::from_utf8(story.run("here", &checked).stdout).unwrap()
}

#[test]
#[ignore = "needs Linux, bash, openssl and GNU tools: tests/run privileged"]
fn a_restored_cluster_stays_closed_for_leases_that_the_backup_does_not_know() {
    let mut story = Story::begin();
    start_one(&mut story);
    story.run("here", "leasehold cluster init --single 10.0.0.1:7100");
    story.run("here", "leasehold acquire known --ttl 10s --holder ann");
    story.run("here", "leasehold cluster backup cluster.backup");
    story.run("here", "leasehold acquire unknown --ttl 1h");
    let mut last = acquired(&mut story);
    story.lose("lease-1");
    start_one(&mut story);

    let restore = "leasehold cluster restore cluster.backup --single 10.0.0.1:7100";
    let complaint = refused(&mut story, 2, restore);
    let says = ["--grace-period is missing", "known (10s for ann)", "ttl_max was 1day"];
    assert!(says.iter().all(|part| complaint.contains(part)), "{complaint}");
    let complaint = refused(&mut story, 2, &format!("{restore} --grace-period 9s"));
    assert!(complaint.contains("too short") && complaint.contains("known (10s"), "{complaint}");

    story.run("here", &format!("{restore} --grace-period 5s --holders-stopped"));
    let complaint = refused(&mut story, 69, "leasehold acquire unknown");
    assert!(complaint.contains("grants nothing for another"), "{complaint}");
    // The node belongs to the new cluster now, so the second time nothing is left to do.
    story.run("here", &format!("{restore} --grace-period 5s --holders-stopped"));
    // The same backup is restored again and again, as fast as a node starts.
    for _ in 0..3 {
        let next = acquired(&mut story);
        assert!(next > last, "{next} after {last}");
        last = next;
        story.lose("lease-1");
        start_one(&mut story);
        story.run("here", &format!("{restore} --grace-period 0s --holders-stopped"));
    }
}

/// Acquires a lease as soon as the cluster grants one, and returns its token.
fn acquired(story: &mut Story) -> u64 {
    let acquire = "leasehold acquire story/holder --ttl 5s --wait 1m";
    let output = story.run("here", acquire);
    String::from_utf8(output.stdout).unwrap().trim().parse().unwrap()
}
