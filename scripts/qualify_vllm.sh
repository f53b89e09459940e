#!/bin/sh
# Usage: qualify_vllm.sh VERSION [PYTEST ARGUMENTS...]
# Tests the KV connector against the official wheel of a vLLM release. See docs/development/testing.md.
set -eu
cd "$(dirname "$0")/.."

version=${1:?"name a release, as in: make qualify-vllm VERSION=0.36.0"}
shift
scripts/install_engine.sh "vllm-$version"

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --release --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/release/starling"
fi
VERSION=$version scripts/test_differential.sh --seeds 2000
python=$(scripts/venv.sh)
exec "$python" -m pytest tests/engines/test_vllm_matrix.py --full --vllm-release "$version" --capture=no "$@"
