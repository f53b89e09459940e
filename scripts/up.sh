#!/bin/sh
# Checks prerequisites, builds the binary and runs `starling up` with the given arguments.
set -eu
cd "$(dirname "$0")/.."

scripts/need.sh cargo cc
cargo build --locked --features test-dependencies --bin starling
exec "${CARGO_TARGET_DIR:-target}/debug/starling" up "$@"
