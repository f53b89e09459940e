#!/bin/sh
# Usage: test_deploy.sh [PYTEST ARGUMENTS...]
# Installs the pinned Kubernetes tools and runs tests/deploy against a debug build.
set -eu
cd "$(dirname "$0")/.."

scripts/need.sh ip openssl systemd
scripts/install_deploy_tools.sh >/dev/null

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --features kubernetes --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/debug/starling"
fi
python=$(scripts/venv.sh)
exec "$python" -m pytest tests/deploy "$@"
