name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  # Takes 22 to 35 minutes on two cores. The limit leaves room for a slow runner.
  gate:
    uses: ./.github/workflows/part.yml
    with: { part: gate, minutes: 60 }

  # The README's two commands and the end-to-end tests, on each platform.
  readme:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-26]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/setup-go@v7
        with: { go-version-file: clients/go/go.mod, cache: false }
      - uses: actions/setup-python@v7
        with: { python-version: "3.11" }
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: cargo demo
      - run: cargo test --workspace
      - run: cargo test --workspace --test e2e
      - run: clients/go/test target/debug/leasehold
      - name: Run the manual's example for Python
        run: |
          pip install ./clients/python
          sed -n '/^from leasehold_client/,/put(/p' docs/clients.md > target/example.py
          target/debug/leasehold dev -- sh -ec 'python target/example.py; target/debug/leasehold data get jobs/report status'
      - if: matrix.runner == 'ubuntu-24.04'
        uses: actions/upload-artifact@v7
        with: { name: linux-binary, path: target/debug/leasehold, retention-days: 1 }

  windows-rust:
    runs-on: windows-2025
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - run: rustup toolchain install 1.100.1 --profile minimal
      - uses: Swatinem/rust-cache@v2
      - run: cargo +1.100.1 test --locked --package leasehold-client --package leasehold-clock

  # The client runs on Windows, and its cluster in WSL.
  windows-go:
    needs: readme
    if: ${{ !cancelled() }}
    runs-on: windows-2025
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/setup-go@v7
        with: { go-version-file: clients/go/go.mod, cache: false }
      - uses: actions/download-artifact@v8
        with: { name: linux-binary }
      - uses: Vampire/setup-wsl@v7
        with: { distribution: Ubuntu-24.04 }
      - run: go -C clients/go test ./internal/...
      - run: go -C clients/go test -c -o ../../client.exe
      - shell: wsl-bash {0}
        run: WSLENV=LEASEHOLD_ENDPOINTS:LEASEHOLD_STORE ./leasehold dev -- ./client.exe -test.v -test.run Example
