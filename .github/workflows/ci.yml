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
  # .ci/run defines the shards, so that they always add up to its two parts.
  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      shards: ${{ steps.list.outputs.shards }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - id: list
        run: |
          shards=$(bash .ci/run --shards)
          echo "shards=$shards" >>"$GITHUB_OUTPUT"

  linux:
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        include: ${{ fromJSON(needs.plan.outputs.shards) }}
    env:
      CACHED_PATHS: |
        /usr/local/cargo/registry
        /usr/local/cargo/.crates*
        /usr/local/cargo/bin/cargo-deb
        /usr/local/cargo/bin/cargo-semver-checks
        target/debug
        target/release
        target/*-linux-musl
        target/ci/clippy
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
      # A cache is found only with the compressor that wrote it, so zstd must not be installed later.
      - name: Prepare Git, Rust and zstd
        run: |
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          rustup toolchain install nightly --profile minimal
          apt-get update
          apt-get install --yes --no-install-recommends zstd
      # The cache saves building the dependencies. Only the main branch writes it, and a release does not read it.
      - id: cache
        if: github.ref_type != 'tag'
        uses: actions/cache/restore@v5
        with:
          path: ${{ env.CACHED_PATHS }}
          key: ${{ matrix.step }}-${{ hashFiles('Cargo.*', '.cargo/*', '.ci/steps/*', '.github/workflows/ci.yml') }}
      - run: bash .ci/run "$STEP"
        env:
          STEP: ${{ matrix.step }}
          CI_SLICE: ${{ matrix.slice }}
      - if: github.ref == 'refs/heads/main' && steps.cache.outputs.cache-hit != 'true'
        uses: actions/cache/save@v5
        with:
          path: ${{ env.CACHED_PATHS }}
          key: ${{ steps.cache.outputs.cache-primary-key }}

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

  # This job builds the released files, so it must use no cache.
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
          package-manager-cache: false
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
