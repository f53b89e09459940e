#!/bin/sh
# Usage: test_gpu_emulated.sh [PYTEST ARGUMENTS...]
# Installs pinned UCX and NIXL, and runs tests/gpu on the CUDA driver emulator, apart from the tests that need the RDMA VM.
set -eu
cd "$(dirname "$0")/.."

scripts/need.sh cc ucx
scripts/install_gpu_tools.sh ucx nixl
if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo
    cargo build --locked --features test-dependencies --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/debug/starling"
fi
python=$(scripts/venv.sh)
exec "$python" -m pytest tests/gpu -m "not rdma and not in_vm" "$@"
