# Runs .ci/run on pull requests, on main and before a release.
name: ci

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The pipeline installs Debian packages, and the tests create network namespaces.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --shm-size 4g
      volumes:
        - /usr/local/lib/android:/unused
    env:
      # Overrides rust-toolchain.toml, so that a new Clippy does not fail unrelated changes.
      RUSTUP_TOOLCHAIN: 1.100.1
    steps:
      - name: Free disk space
        run: rm -rf /unused/*
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - run: bash .ci/run
