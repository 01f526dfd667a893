#!/usr/bin/env bash
# Builds the image leasehold:local without pulling a base image. It compiles the binary on this
# machine, and runs only the last stage of the Dockerfile.
set -euo pipefail
cd "$(dirname "$0")/.."

deploy/build-static.sh
context="$(mktemp -d)"
trap 'rm -rf "$context"' EXIT
install -D target/static/release/leasehold "$context/image/leasehold"
mkdir "$context/image/data"
sed -n 's/ --from=compile//; /^FROM scratch/,$p' deploy/Dockerfile >"$context/Dockerfile"
docker build --tag leasehold:local "$context"
