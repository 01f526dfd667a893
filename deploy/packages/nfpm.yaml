# The .deb and the .rpm. deploy/release fills target/package-files, and runs nfpm in the root of the repository.
name: leasehold
version: ${VERSION}
arch: ${ARCH}
section: net
maintainer: The Leasehold authors
license: MIT OR Apache-2.0
description: |-
  Lease service with fencing tokens
  Distributed locks and leader elections. One binary is the lease server, the
  store that refuses late writes, and the client of both.
# For groupadd.
overrides:
  deb: { depends: [passwd] }
  rpm: { depends: [/usr/sbin/groupadd] }
scripts:
  preinstall: deploy/packages/preinstall
  postinstall: deploy/packages/postinstall
  preremove: deploy/packages/preremove
  postremove: deploy/packages/postremove
contents:
  - { src: target/package-files/leasehold, dst: /usr/bin/leasehold }
  - { src: target/package-files/leasehold-backup, dst: /usr/libexec/leasehold-backup }
  - { src: target/package-files/systemd/*, dst: /usr/lib/systemd/system/ }
  - { dst: /etc/leasehold, type: dir }
  - { src: target/package-files/etc/leasehold.toml, dst: /etc/leasehold/leasehold.toml, type: config|noreplace }
  - { src: target/package-files/etc/backup.env, dst: /etc/leasehold/backup.env, type: config|noreplace }
  # These two files can contain the password of a database.
  - src: target/package-files/etc/store.env
    dst: /etc/leasehold/store.env
    type: config|noreplace
    file_info: { mode: 0640, group: leasehold }
  - src: target/package-files/etc/store.toml
    dst: /etc/leasehold/store.toml
    type: config|noreplace
    file_info: { mode: 0640, group: leasehold }
  - { src: deploy/packages/needrestart.conf, dst: /etc/needrestart/conf.d/leasehold.conf, type: config, file_info: { mode: 0644 }, packager: deb }
  - { src: target/package-files/doc, dst: /usr/share/doc/leasehold, type: tree }
  - { src: target/package-files/man/*, dst: /usr/share/man/man1/ }
  - { src: target/package-files/completions/leasehold.bash, dst: /usr/share/bash-completion/completions/leasehold }
  - { src: target/package-files/completions/leasehold.fish, dst: /usr/share/fish/vendor_completions.d/leasehold.fish }
  - { src: target/package-files/completions/leasehold.zsh, dst: /usr/share/zsh/vendor-completions/_leasehold, packager: deb }
  - { src: target/package-files/completions/leasehold.zsh, dst: /usr/share/zsh/site-functions/_leasehold, packager: rpm }
