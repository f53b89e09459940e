#!/bin/sh
# Usage: test_deploy.sh [PYTEST ARGUMENTS...]
# Installs the pinned Kubernetes tools and runs tests/deploy against a debug build. The cluster is that of the kubeconfig context
# $STARLING_TEST_CONTEXT, or else a temporary one on this machine.
set -eu
cd "$(dirname "$0")/.."

scripts/need.sh curl openssl systemd
scripts/install_deploy_tools.sh >/dev/null

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --features kubernetes --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/debug/starling"
fi

export KUBECACHEDIR="${XDG_CACHE_HOME:-$HOME/.cache}/starling/kubectl"
python=$(scripts/venv.sh)
set -- "$python" -m pytest tests/deploy --numprocesses 3 --dist worksteal "$@"
[ -n "${STARLING_TEST_CONTEXT:-}" ] || set -- tests/deploy/cluster/run.sh "$@"
exec "$@"
