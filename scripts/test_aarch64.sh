#!/bin/sh
# Usage: test_aarch64.sh [PYTEST ARGUMENTS...]
# Cross-builds for aarch64 and runs tests/aarch64 under qemu-user. Needs Debian or Ubuntu on x86-64.
set -eu
cd "$(dirname "$0")/.."

triple=aarch64-unknown-linux-gnu
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

scripts/need.sh cargo cc aarch64-cc qemu-user

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    cargo build --locked --features test-dependencies --bin starling
    export STARLING_TEST_BINARY="$target/debug/starling"
fi

if [ -z "${STARLING_TEST_AARCH64_BINARY:-}" ]; then
    if [ ! -d "$(rustc --print target-libdir --target $triple)" ]; then
        echo "missing: Rust's standard library for aarch64. Run: rustup target add $triple" >&2
        exit 1
    fi
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
    # The tests compute little, so the shortest build wins.
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_RUSTFLAGS="-C opt-level=0" CARGO_INCREMENTAL=0
    cargo build --locked --target $triple --target-dir "$target/cross" --features kubernetes,s3 --bin starling
    export STARLING_TEST_AARCH64_BINARY="$target/cross/$triple/debug/starling"
fi

python=$(scripts/venv.sh)
exec "$python" -m pytest tests/aarch64 "$@"
