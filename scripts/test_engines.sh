#!/bin/sh
# Usage: test_engines.sh [--full] [PYTEST ARGUMENTS...]
# Installs the pinned engines and runs tests/engines against a release build. See docs/development/testing.md.
set -eu
cd "$(dirname "$0")/.."

releases=$(sed -n 's/^vllm==\([^ ]*\).*/\1/p' tests/engines/environments/vllm_releases.txt)
case " $* " in
*" --full "*) markers= ;;
*)
    releases=$(echo "$releases" | tail -n 1)
    # `make test-all` runs the tests that start no server.
    markers="vllm or sglang or llama_cpp"
    ;;
esac

scripts/need.sh ip ucx
for release in $releases; do
    [ -n "${STARLING_TEST_VLLM_PYTHON:-}" ] || scripts/install_engine.sh "vllm-$release"
done
[ -n "${STARLING_TEST_SGLANG_PYTHON:-}" ] || scripts/install_engine.sh sglang
scripts/install_engine.sh llama.cpp
scripts/install_engine.sh skyrl

if [ -z "${STARLING_TEST_BINARY:-}" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --release --bin starling
    export STARLING_TEST_BINARY="${CARGO_TARGET_DIR:-target}/release/starling"
fi
python=$(scripts/venv.sh)
# The tests of a file share servers, so each file stays in one process.
exec "$python" -m pytest tests/engines -m "$markers" --numprocesses 2 --dist loadfile --durations 10 "$@"
