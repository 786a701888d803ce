# Tests every change. A tag such as v1.2.3 also makes a draft release: see docs/contributing/releasing.md.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        command: [bash .ci/run, bash .ci/run extended]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95-bookworm
      # The tests mount a file system, create network namespaces, use io_uring and run browsers.
      options: --privileged --init --shm-size=2g
    steps:
      - uses: actions/checkout@v6
        with:
          # The compatibility checks read the released commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Prepare Git and Rust
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          rustup toolchain install nightly --profile minimal
      - run: ${{ matrix.command }}

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.95 --profile minimal
      - run: cargo +1.95 run --locked -- --version
      - name: Start a relay, query it and stop it
        run: cargo +1.95 test --locked --doc

  package:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.95-bookworm
      # buildah creates namespaces and mounts file systems.
      options: --privileged
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-node@v6
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Check that the tag matches the version
        run: grep --fixed-strings --line-regexp "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the tools
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install --yes --no-install-recommends \
            buildah jq lintian man-db musl-tools python3-venv qemu-user-static systemd
      - run: .ci/release
      - run: .ci/check-release
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
      - if: vars.PUBLISH_BOOK == 'true'
        uses: actions/upload-pages-artifact@v4
        with:
          path: target/archive/book

  # Only this job can write to the repository. It runs none of the project's code or dependencies.
  release:
    needs: [linux, macos, package]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          changelog=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/docs/changelog.md
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --title "aep-relay ${GITHUB_REF_NAME#v}" \
            --notes "Read the [changelog]($changelog) before you upgrade."

  # Publishes the archive's book on GitHub Pages.
  pages:
    if: vars.PUBLISH_BOOK == 'true'
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - id: deploy
        uses: actions/deploy-pages@v4
