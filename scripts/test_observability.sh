#!/bin/sh
# Usage: test_observability.sh [PYTEST ARGUMENTS...]
# Tests the Grafana dashboard and the alert rules against a real Prometheus. Uses prometheus and promtool from PATH, or
# else unpacks Debian's packages into the cache directory, which needs no root and starts no service.
set -eu
cd "$(dirname "$0")/.."

prefix=${XDG_CACHE_HOME:-$HOME/.cache}/starling/prometheus
PATH=$PATH:$prefix/usr/bin
for program in prometheus promtool; do
    if command -v "$program" >/dev/null; then continue; fi
    echo "installing $program into $prefix" >&2
    mkdir -p "$prefix"
    if ! (cd "$prefix" && apt-get download -qq "$program" && dpkg-deb --extract "$program"_*.deb . && rm "$program"_*.deb); then
        echo "missing: $program. Run apt-get update, or put a release from https://prometheus.io/download on PATH" >&2
        exit 1
    fi
done

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --features test-dependencies --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/debug/starling"
fi
python=$(scripts/venv.sh)
exec "$python" -m pytest tests/observability "$@"
