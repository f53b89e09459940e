#!/bin/sh
# Usage: qualify_vllm.sh VERSION [PYTEST ARGUMENTS...]
# Tests the KV connector against the official wheel of a vLLM release. See docs/development/testing.md.
set -eu
cd "$(dirname "$0")/.."

version=${1:?"name a release, as in: make qualify-vllm VERSION=0.36.0"}
shift
scripts/install_engine.sh "vllm-$version"
python=$(scripts/venv.sh)
"$python" scripts/check_vllm_reads.py "${XDG_CACHE_HOME:-$HOME/.cache}/starling/engines/vllm-$version/vllm"
# The test of speculative decoding takes Triton from there.
scripts/install_engine.sh sglang

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --release --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/release/starling"
fi
VERSION=$version scripts/test_differential.sh --seeds 2000
exec "$python" -m pytest tests/engines/test_vllm_matrix.py tests/engines/test_ladder.py \
    tests/engines/test_speculative_decoding.py --full --vllm-release "$version" --capture=no "$@"
