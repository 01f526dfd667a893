# Builds a release from a tag, as a draft. When a maintainer publishes the draft, it uploads the release to each registry that
# is set up, as CONTRIBUTING.md describes. A manual run is a rehearsal, which only tests and builds.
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
    with: { part: full, minutes: 240 }

  build:
    if: github.event_name != 'release'
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, parts: packages image compose chart go }
          - { runner: ubuntu-24.04-arm, parts: packages image }
          - { runner: macos-26, parts: packages wheel }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: actions/setup-python@v7
        with: { python-version: "3.11" }
      - uses: azure/setup-helm@v5
        with: { version: v4.2.0 }
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt
      - run: deploy/release ${{ matrix.parts }}
      - name: Run the demo with the released command
        run: target/package-files/leasehold demo
      - uses: actions/upload-artifact@v7
        with:
          name: dist-${{ matrix.runner }}
          path: |
            target/dist/*
            !target/dist/SHA256SUMS
          if-no-files-found: error

  # In a container with an old glibc, because the wheel needs about the glibc that it was built with.
  linux-wheel:
    if: github.event_name != 'release'
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, parts: wheel sdist }
          - { runner: ubuntu-24.04-arm, parts: wheel }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: 1.100.1
      # docs/install.md names this version of glibc.
      WHEEL_PLATFORM: manylinux_2_28
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component rustfmt
      # The image has no Rust, so it gets the runner's toolchain. Its own Pythons are not on the PATH.
      - run: |
          docker run --rm --user "$(id -u):$(id -g)" --env HOME=/tmp --env TAG --env WHEEL_PLATFORM \
            --volume "$(rustc --print sysroot):/opt/rust:ro" --volume "$PWD:/source" --workdir /source \
            "quay.io/pypa/${WHEEL_PLATFORM}_$(uname -m)" \
            bash -c 'PATH="/opt/rust/bin:/opt/python/cp311-cp311/bin:$PATH" deploy/release ${{ matrix.parts }}'
      - uses: actions/upload-artifact@v7
        with:
          name: dist-wheel-${{ matrix.runner }}
          path: |
            target/dist/*
            !target/dist/SHA256SUMS
          if-no-files-found: error

  libraries:
    if: github.event_name != 'release'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@v3
        with: { init-shell: none }
      - run: sudo env "PATH=$PATH" "TAG=$TAG" sh -ec 'tests/install java node syft; deploy/release java node'
      - uses: actions/upload-artifact@v7
        with:
          name: dist-libraries
          path: |
            target/dist/*
            !target/dist/SHA256SUMS
          if-no-files-found: error

  draft:
    if: github.event_name == 'push'
    needs: [ci, full, build, linux-wheel, libraries]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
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
          - { registry: maven, secret: MAVEN_LOGIN }
          - { registry: oci, secret: IMAGE_LOGIN }
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      HAS_SECRET: ${{ secrets[matrix.secret] != '' }}
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      - uses: azure/setup-helm@v5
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

  # A job of its own, because every step with an OIDC token can publish. npm's trusted publisher names this file.
  publish-npm:
    if: github.event_name == 'release'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: read
      id-token: write
    steps:
      - uses: actions/checkout@v7
        with: { persist-credentials: false }
      # The runner's own npm is too old for trusted publishing.
      - uses: actions/setup-node@v7
        with: { node-version: 24, package-manager-cache: false }
      - run: gh release download "$GITHUB_REF_NAME" --dir target/dist
        env:
          GH_TOKEN: ${{ github.token }}
      - if: vars.NPM_TRUSTED_PUBLISHER == 'true'
        run: deploy/publish npm
      - if: vars.NPM_TRUSTED_PUBLISHER != 'true'
        run: |
          echo "::warning::Nothing was uploaded to npm, because the variable NPM_TRUSTED_PUBLISHER is not 'true'." \
            "The first version must be uploaded by hand. See CONTRIBUTING.md."

  publish-go:
    if: github.event_name == 'release'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
      - run: deploy/publish go
