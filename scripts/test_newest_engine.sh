#!/bin/sh
# Usage: test_newest_engine.sh vllm|sglang [PYTEST ARGUMENTS...]
# Tests against the engine's newest release on PyPI. Its dependencies stay pinned.
# For SGLang, this updates the pin in tests/engines/environments/sglang.txt.
set -eu
cd "$(dirname "$0")/.."

engine=${1:-}
case "$engine" in
vllm | sglang) shift ;;
*) echo "usage: test_newest_engine.sh vllm|sglang [PYTEST ARGUMENTS...]" >&2; exit 2 ;;
esac

python=$(scripts/venv.sh)
# A release that drops this Python must fail the run, not go unnoticed.
version=$("$python" -m pip index versions --ignore-requires-python "$engine" | sed -n "s/^$engine (\(.*\))$/\1/p")
echo "testing $engine ${version:?"PyPI lists no release of $engine"}"

if [ "$engine" = vllm ]; then
    exec scripts/qualify_vllm.sh "$version" "$@"
fi
sed -i "s/^sglang==.*/sglang==$version/" tests/engines/environments/sglang.txt
exec scripts/test_engines.sh -m sglang "$@"
