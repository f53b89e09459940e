#!/bin/sh
# Usage: test_rdma.sh [PYTEST ARGUMENTS...]
# Runs the tests of tests/gpu that boot a VM with soft-RoCE; see rdma_vm.sh.
set -eu
cd "$(dirname "$0")/.."

scripts/need.sh cc ip qemu
scripts/install_gpu_tools.sh ucx vm
if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo
    cargo build --locked --features test-dependencies --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/debug/starling"
fi
python=$(scripts/venv.sh)
exec "$python" -m pytest tests/gpu -m rdma "$@"
