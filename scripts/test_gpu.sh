#!/bin/sh
# Runs the CUDA tests on the real driver, then the KV connector tests against a CUDA build of vLLM. See docs/guides/serve/gpu.md.
set -eu
cd "$(dirname "$0")/.."

fail() { printf '%s\n' "$*" >&2; exit 1; }

nvidia-smi --list-gpus 2>/dev/null | grep '^GPU ' ||
    fail "missing: an NVIDIA GPU that nvidia-smi lists. Without one, \`make test-all\` runs the CUDA tests on a driver emulator."
scripts/need.sh cargo cc python3 ucx
STARLING_TEST_SYSTEM_CUDA=1 cargo test --locked -p starling-cuda --test engine_memory -- --skip emulated_

export STARLING_TEST_VLLM_PYTHON="${STARLING_TEST_VLLM_PYTHON:-python3}"
"$STARLING_TEST_VLLM_PYTHON" -c 'from vllm.platforms import current_platform; assert current_platform.is_cuda()' ||
    fail "missing: a CUDA build of vLLM. Set STARLING_TEST_VLLM_PYTHON to the Python interpreter that has it."
cargo build --locked --release --bin starling
export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/release/starling"
python=$(scripts/venv.sh)
exec "$python" -m pytest tests/engines/test_kv_connector.py --full "$@"
