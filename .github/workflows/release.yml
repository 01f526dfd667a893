# Builds a release from a tag, as a draft that a maintainer must publish. It uploads to no registry.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  full:
    uses: ./.github/workflows/part.yml
    with: { part: full, minutes: 180 }

  build:
    strategy:
      matrix:
        # An old Ubuntu, because the wheel needs about the glibc that it was built with.
        include:
          - { runner: ubuntu-22.04, parts: packages wheel sdist image compose chart go }
          - { runner: ubuntu-22.04-arm, parts: packages wheel image }
          - { runner: macos-15, parts: packages wheel }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: 1.95.0
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - uses: actions/setup-python@v6
        with: { python-version: "3.11" }
      - uses: azure/setup-helm@v4
        with: { version: v4.2.0 }
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt
      - run: TAG="$GITHUB_REF_NAME" deploy/release ${{ matrix.parts }}
      - name: Run the demo with the released command
        run: target/package-files/leasehold demo
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.runner }}
          path: |
            target/dist/*
            !target/dist/SHA256SUMS
          if-no-files-found: error

  libraries:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: sudo env "PATH=$PATH" "TAG=$GITHUB_REF_NAME" sh -ec 'tests/install java node; deploy/release java node'
      - uses: actions/upload-artifact@v4
        with:
          name: dist-libraries
          path: |
            target/dist/*
            !target/dist/SHA256SUMS
          if-no-files-found: error

  draft:
    needs: [ci, full, build, libraries]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with: { pattern: dist-*, merge-multiple: true }
      - env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          files=(*)
          sha256sum -- "${files[@]}" > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Leasehold ${GITHUB_REF_NAME#v}" \
            --notes "CHANGELOG.md says what has changed." -- "${files[@]}" SHA256SUMS
