version: v2
modules:
  - path: .
lint:
  use: [STANDARD]
  # Internal: spoken only between nodes.
  ignore: [leasehold/peer]
# The public API must stay compatible. `.ci/run` compares the files with those of the last release.
# docs/stability.md declares the ignored files unstable.
breaking:
  use: [PACKAGE]
  ignore: [leasehold/peer, leasehold/admin/v1/diagnostics.proto]
