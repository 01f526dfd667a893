#!/usr/bin/env bash
# Builds the image leasehold:local without pulling a base image. It compiles a static binary on this
# machine and copies it into the final stage of the Dockerfile.
set -euo pipefail
cd "$(dirname "$0")/.."

context="$(mktemp -d)"
trap 'rm -rf "$context"' EXIT
# With `--emit`, the static binary does not replace the usual one in target/.
cargo rustc --locked --release --package leasehold --bin leasehold --features postgres -- \
  -C target-feature=+crt-static --emit "link=$context/leasehold"
mkdir "$context/data"

# BuildKit skips the unused `compile` stage. If this docker client lacks the buildx plugin, use the
# client that came with the engine, because that one has BuildKit built in.
docker=docker
if ! docker buildx version >/dev/null 2>&1 && [ -x /usr/bin/docker ]; then
  docker=/usr/bin/docker
fi
DOCKER_BUILDKIT=1 "$docker" build --file deploy/Dockerfile --build-arg BINARY=prebuilt \
  --tag leasehold:local "$context"
