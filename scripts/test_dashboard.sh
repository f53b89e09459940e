#!/bin/sh
# Usage: test_dashboard.sh [PYTEST ARGUMENTS...]
# Installs the pinned Playwright and runs tests/dashboard in the system's Chromium.
set -eu
cd "$(dirname "$0")/.."

scripts/need.sh python3 venv chromium
venv=${XDG_CACHE_HOME:-$HOME/.cache}/starling/dashboard
[ -x "$venv/bin/pip" ] || python3 -m venv "$venv"
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --requirement tests/dashboard/requirements.txt

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --features test-dependencies --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/debug/starling"
fi
exec "$venv/bin/python" -m pytest tests/dashboard "$@"
