# Runs one part of .ci/run, with a build cache for that part.
name: Part of CI

on:
  workflow_call:
    inputs:
      part: { description: The arguments of .ci/run, type: string, required: true }
      minutes: { description: The time limit, type: number, required: true }

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.minutes }}
    env:
      # Pinned, because lints and the instruction counts of benchmarks/cost depend on the compiler.
      RUSTUP_TOOLCHAIN: 1.100.1
      # The commit before an ordinary push. For a pull request, the gate finds its base by itself.
      GATE_BASE: ${{ !github.event.created && !github.event.forced && github.event_name == 'push' && github.event.before || '' }}
    steps:
      - uses: actions/checkout@v7
        # The gate compares with an earlier commit, and the suite `upgrade` builds the previous release.
        with: { persist-credentials: false, fetch-depth: 0 }
      - uses: mamba-org/setup-micromamba@v3
        with: { init-shell: none }
      - uses: actions/cache@v6
        with:
          key: ${{ inputs.part }}-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.*', 'clients/python/Cargo.*') }}
          path: |
            ~/.cargo/registry/cache
            target/debug
            target/release
            target/platforms
            target/previous-release
            clients/python/target
      - name: Prepare the runner
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
          # The builds need this disk space.
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet
          # Some tests run programs of the checkout as other users.
          chmod o+x "$HOME"
          # tests/minimal-debian can write only files that belong to root.
          sudo chown -R root . "$HOME/.cargo"
      # As root, because the suites create namespaces and containers.
      - run: sudo --preserve-env env "PATH=$PATH:/usr/sbin" "HOME=$HOME" .ci/run ${{ inputs.part }}
      - name: Let the cache action read the files
        run: sudo chown -R "$USER" . "$HOME/.cargo"
      - if: failure()
        uses: actions/upload-artifact@v7
        with: { name: "logs of ${{ inputs.part }}", path: target/suites/*.log }
