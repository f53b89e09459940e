#!/bin/sh
# Usage: test_engines.sh [PYTEST ARGUMENTS...]
# Installs the pinned engines and runs tests/engines against a release build.
set -eu
cd "$(dirname "$0")/.."

newest_vllm=$(sed -n '$s/^vllm==\([^ ]*\).*/\1/p' tests/engines/environments/vllm_releases.txt)
[ -n "${STARLING_TEST_VLLM_PYTHON:-}" ] || scripts/install_engine.sh "vllm-$newest_vllm"
[ -n "${STARLING_TEST_SGLANG_PYTHON:-}" ] || scripts/install_engine.sh sglang
scripts/install_engine.sh llama.cpp

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --release --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/release/starling"
fi
python=$(scripts/venv.sh)
exec "$python" -m pytest tests/engines "$@"
