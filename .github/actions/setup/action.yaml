name: Set up the runner
description: Frees disk space, and installs Rust, Python and micromamba

runs:
  using: composite
  steps:
    # The build and the engines need more than the 14 GB that a runner guarantees.
    - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      shell: bash
    - run: rustup toolchain install
      shell: bash
    - uses: actions/setup-python@v6
      with:
        python-version: "3.11"
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - run: sudo apt-get update
      shell: bash
