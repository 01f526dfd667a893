// Limits the NSS lookups of the static binary to /etc/hosts, DNS and /etc/passwd, which are built into
// glibc. Otherwise glibc loads the modules that /etc/nsswitch.conf names, and some of them crash a static
// program. For example, `myhostname` crashes it when it looks up the name of its own machine.
#include <nss.h>

__attribute__((constructor)) static void use_only_built_in_lookups(void) {
  __nss_configure_lookup("hosts", "files dns");
  __nss_configure_lookup("passwd", "files");
}
