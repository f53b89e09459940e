#!/bin/sh
# Checks prerequisites, builds the binary and runs `starling up` with the given arguments.
set -eu
cd "$(dirname "$0")/.."

scripts/need.sh cargo cc
exec cargo run --locked --features test-dependencies --bin starling -- up "$@"
