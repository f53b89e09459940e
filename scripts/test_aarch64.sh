#!/bin/sh
# Usage: test_aarch64.sh [PYTEST ARGUMENTS...]
# Cross-builds for aarch64 and runs tests/aarch64 under qemu-user. Needs Debian or Ubuntu on x86-64.
set -eu
cd "$(dirname "$0")/.."

triple=aarch64-unknown-linux-gnu
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

# The standard library must match the compiler exactly, so conda-forge provides both.
use_conda_toolchain() {
    version=1.94.0
    prefix=${XDG_CACHE_HOME:-$HOME/.cache}/starling/rust-aarch64-$version
    export RUSTC="$prefix/bin/rustc"
    if [ -f "$prefix/ready" ]; then return; fi

    if ! command -v micromamba >/dev/null; then
        echo "missing: Rust's standard library for aarch64. Run: rustup target add $triple" >&2
        exit 1
    fi
    rm -rf "$prefix"
    micromamba create --yes --quiet --no-deps --prefix "$prefix" --override-channels -c conda-forge \
        "rust=$version" "rust-std-x86_64-unknown-linux-gnu=$version" "rust-std-$triple=$version"
    touch "$prefix/ready"
}

scripts/need.sh cargo cc aarch64-cc qemu-user

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    cargo build --locked --features test-dependencies --bin starling
    export STARLING_TEST_BINARY="$target/debug/starling"
fi

if [ -z "${STARLING_TEST_AARCH64_BINARY:-}" ]; then
    [ -d "$(rustc --print target-libdir --target $triple)" ] || use_conda_toolchain
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
    # The tests compute little, so the shortest build wins.
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS="-C opt-level=0" CARGO_INCREMENTAL=0
    cargo build --locked --target $triple --target-dir "$target/cross" --features kubernetes,s3 --bin starling
    export STARLING_TEST_AARCH64_BINARY="$target/cross/$triple/debug/starling"
fi

python=$(scripts/venv.sh)
exec "$python" -m pytest tests/aarch64 "$@"
