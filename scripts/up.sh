#!/bin/sh
# Checks prerequisites, builds in release mode and runs `starling up` with the given arguments.
set -eu
cd "$(dirname "$0")/.."

scripts/need.sh cargo cc
cargo build --release --locked --bin starling
exec "${CARGO_TARGET_DIR:-target}/release/starling" up "$@"
