#!/bin/sh
# All tests: unit and property tests, whole-system tests with real processes, doc tests, the openai SDK.
# The processes run the release binary when `make up` built one that is newer than every source, else the one that
# cargo builds beside the tests; no second build is made for them. The same binary brings the model.
set -eu
cd "$(dirname "$0")/.."

stage() { printf '\n== %s\n' "$*" >&2; }

scripts/need.sh cargo cc python3 kill nextest
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
binary=$target/debug/starling
newer() {
    find Cargo.toml Cargo.lock src cluster kv actors gateway -type f \( -name '*.rs' -o -name '*.toml' -o -name '*.lock' \) \
        -newer "$target/release/starling" | head -n 1
}
if [ -x "$target/release/starling" ] && [ -z "$(newer)" ]; then
    binary=$target/release/starling
    STARLING_TEST_BINARY=$binary
    export STARLING_TEST_BINARY
    echo "system tests start $binary" >&2
fi

stage "build"
cargo nextest run --locked --workspace --no-run

stage "doc tests"
cargo test --locked --workspace --doc --quiet

stage "tests"
exec python3 scripts/run_tests.py "$binary" "$@"
