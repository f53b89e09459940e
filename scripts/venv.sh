#!/bin/sh
# Creates .venv with the OpenAI SDK if needed, and prints the path of its interpreter.
set -eu

root=$(cd "$(dirname "$0")/.." && pwd)
requirement="openai==3.57.0"
stamp=$root/.venv/ready

if [ ! -f "$stamp" ] || [ "$(cat "$stamp")" != "$requirement" ]; then
    "$root/scripts/need.sh" python3 venv
    rm -rf "$root/.venv"
    echo "creating .venv with $requirement" >&2
    python3 -m venv "$root/.venv" >&2
    "$root/.venv/bin/python" -m pip install --quiet --disable-pip-version-check "$requirement" >&2
    echo "$requirement" >"$stamp"
fi
echo "$root/.venv/bin/python"
