# Checks that are too slow for a pull request, or that can start to fail without a commit.
name: scheduled

on:
  schedule:
    - cron: "17 3 * * 1,4"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: make audit

  artifacts:
    uses: ./.github/workflows/artifacts.yaml

  mixed-architectures:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: sudo scripts/need.sh --install aarch64-cc qemu-user
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: make test-aarch64

  deploy:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - uses: helm/kind-action@v1
        with:
          cluster_name: kind
      - name: Load the test images
        run: |
          cargo build --locked --features kubernetes --bin starling
          "$(scripts/venv.sh)" tests/deploy/images.py target/images.tar
          kind load image-archive target/images.tar
      - run: make test-deploy CONTEXT=kind-kind

  newest-engine:
    strategy:
      fail-fast: false
      matrix:
        engine: [vllm, sglang]
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: sudo scripts/need.sh --install ip ucx
      - run: scripts/test_newest_engine.sh ${{ matrix.engine }}
