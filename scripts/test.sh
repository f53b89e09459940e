#!/bin/sh
# Runs the unit, property, system, documentation, Python and client SDK tests.
# System tests use the release binary if it is newer than every source file, and the debug binary otherwise.
set -eu
cd "$(dirname "$0")/.."

stage() { printf '\n== %s\n' "$*" >&2; }

scripts/need.sh cargo cc python3 kill nextest
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
binary=$target/debug/starling
newer_source() {
    find Cargo.toml Cargo.lock src cluster kv actors gateway -type f \( -name '*.rs' -o -name '*.toml' -o -name '*.lock' \) \
        -newer "$target/release/starling" | head -n 1
}
if [ -x "$target/release/starling" ] && [ -z "$(newer_source)" ]; then
    binary=$target/release/starling
    STARLING_TEST_BINARY=$binary
    export STARLING_TEST_BINARY
    echo "system tests use $binary" >&2
fi

stage "build"
cargo nextest run --locked --workspace --no-run

stage "doc tests"
cargo test --locked --workspace --doc --quiet

stage "tests"
exec python3 scripts/run_tests.py "$binary" "$@"
