#!/bin/sh
# Runs the unit, property, system, documentation, Python and client SDK tests. Arguments are passed to nextest.
set -eu
cd "$(dirname "$0")/.."

scripts/need.sh python3
exec python3 scripts/run_tests.py "$@"
