# Builds and tests the artifacts of a release on both architectures, and publishes nothing. Run it by hand before a tag.
name: artifacts

on:
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04 }
          - { architecture: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: azure/setup-helm@v4
        with:
          version: v4.2.0
      - run: make release
        env:
          IMAGE: ghcr.io/${{ github.repository }}
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}
      - uses: actions/upload-artifact@v5
        with:
          name: ${{ matrix.architecture }}
          path: |
            dist/release
            dist/image.tar
          if-no-files-found: error
          retention-days: 7
