#!/bin/sh
# Usage: test_clients.sh [PYTEST ARGUMENTS...]
# Installs the pinned client libraries and runs tests/clients. Needs Python 3.11 and Node.js 26, or newer.
set -eu
cd "$(dirname "$0")/.."

scripts/need.sh python3 venv node npm
venv=${XDG_CACHE_HOME:-$HOME/.cache}/starling/clients
if [ ! -x "$venv/bin/uv" ]; then
    python3 -m venv "$venv"
    "$venv/bin/python" -m pip install --quiet --disable-pip-version-check uv==0.13.15
fi
"$venv/bin/uv" pip install --quiet --python "$venv" -r tests/clients/requirements.txt
(cd tests/clients/node && npm install --no-package-lock --ignore-scripts --no-audit --no-fund)
# Only these two packages may run an install script, which links their native binary.
(cd tests/clients/node/node_modules/@anthropic-ai/claude-code && node install.cjs)
(cd tests/clients/node/node_modules/opencode-ai && node postinstall.mjs)

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --features test-dependencies --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/debug/starling"
fi
exec "$venv/bin/python" -m pytest tests/clients "$@"
