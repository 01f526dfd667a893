# Checks that are too slow for each change, or that can start to fail without a change.
name: Scheduled

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    strategy:
      fail-fast: false
      matrix:
        manifest: [Cargo.toml, clients/python/Cargo.toml]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: EmbarkStudios/cargo-deny-action@v2
        with: { command: check advisories, manifest-path: "${{ matrix.manifest }}", rust-version: 1.100.1 }

  full:
    uses: ./.github/workflows/part.yml
    with: { part: full, minutes: 240 }

  long:
    strategy:
      fail-fast: false
      matrix:
        group: [cpu-bound, measuring, timed, waiting]
    uses: ./.github/workflows/part.yml
    with: { part: "suites --long ${{ matrix.group }}", minutes: 300 }
