# Builds a release from a tag, as a draft. When a maintainer publishes the draft, it uploads the release to each registry whose
# secret is set. CONTRIBUTING.md lists the secrets. A manual run is a rehearsal, which only tests and builds.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:
  release:
    types: [released]

permissions:
  contents: read

env:
  TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}

jobs:
  ci:
    if: github.event_name != 'release'
    uses: ./.github/workflows/ci.yml

  full:
    if: github.event_name != 'release'
    uses: ./.github/workflows/part.yml
    with: { part: full, minutes: 180 }

  build:
    if: github.event_name != 'release'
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
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - uses: actions/setup-python@v6
        with: { python-version: "3.11" }
      - uses: azure/setup-helm@v4
        with: { version: v4.2.0 }
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt
      - run: deploy/release ${{ matrix.parts }}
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
    if: github.event_name != 'release'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@v2
        with: { init-shell: none }
      - run: sudo env "PATH=$PATH" "TAG=$TAG" sh -ec 'tests/install java node syft; deploy/release java node'
      - uses: actions/upload-artifact@v4
        with:
          name: dist-libraries
          path: |
            target/dist/*
            !target/dist/SHA256SUMS
          if-no-files-found: error

  draft:
    if: github.event_name == 'push'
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

  publish:
    if: github.event_name == 'release'
    strategy:
      fail-fast: false
      matrix:
        include:
          - { registry: crates, secret: CRATES_TOKEN }
          - { registry: pypi, secret: PYPI_TOKEN }
          - { registry: npm, secret: NPM_TOKEN }
          - { registry: maven, secret: MAVEN_LOGIN }
          - { registry: oci, secret: IMAGE_LOGIN }
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      HAS_SECRET: ${{ secrets[matrix.secret] != '' }}
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - uses: azure/setup-helm@v4
        with: { version: v4.2.0 }
      - run: gh release download "$GITHUB_REF_NAME" --dir target/dist
        env:
          GH_TOKEN: ${{ github.token }}
      - if: env.HAS_SECRET == 'true'
        run: deploy/publish ${{ matrix.registry }}
        env:
          CREDENTIAL: ${{ secrets[matrix.secret] }}
          IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
          MAVEN_GPG_KEY: ${{ matrix.registry == 'maven' && secrets.MAVEN_GPG_KEY || '' }}
          MAVEN_GPG_PASSPHRASE: ${{ matrix.registry == 'maven' && secrets.MAVEN_GPG_PASSPHRASE || '' }}
      - if: env.HAS_SECRET != 'true'
        run: echo "::warning::Nothing was uploaded to ${{ matrix.registry }}, because the secret ${{ matrix.secret }} is not set."

  publish-go:
    if: github.event_name == 'release'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
      - run: deploy/publish go
