#!/usr/bin/env bash
# Builds target/static/release/leasehold, the statically linked binary for the image and the packages.
# It shares the libraries of `cargo build --release`, and leaves target/release/leasehold as it is.
set -euo pipefail
cd "$(dirname "$0")/.."

# The checksum makes cargo link again when this file changes.
lookups="deploy/static-lookups.c -DCHECKSUM=$(cksum <deploy/static-lookups.c | cut -d ' ' -f 1) -fPIE -l:libc.a"
cargo rustc --locked --release --package leasehold --bin leasehold \
  --config 'build.build-dir="target"' --target-dir target/static -- -C target-feature=+crt-static -C "link-args=$lookups"
