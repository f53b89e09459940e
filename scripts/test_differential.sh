#!/bin/sh
# Usage: test_differential.sh [--seeds COUNT | --seed SEED | --plant-faults] [--jobs COUNT]
# Runs tests/engines/differential against each vLLM release in $VERSION, by default all pinned ones.
set -eu
cd "$(dirname "$0")/.."

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --release --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/release/starling"
fi

status=0
for version in ${VERSION:-$(sed -n 's/^vllm==\([^ ]*\).*/\1/p' tests/engines/environments/vllm_releases.txt)}; do
    sources=$(scripts/install_vllm_scheduler.sh "$version")
    # PyTorch's threads would only spin.
    OMP_NUM_THREADS=1 PYTHONPATH=$sources:tests/engines:python/src "$sources/../../bin/python" -m differential "$@" ||
        status=1
done
exit $status
