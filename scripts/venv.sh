#!/bin/sh
# Creates .venv with the Python test tools and an editable install of python/, and prints the path of its interpreter.
set -eu

root=$(cd "$(dirname "$0")/.." && pwd)
requirements=$root/python/requirements-dev.txt
test_data=$root/tests/models/requirements-data.txt
digest=$(cksum "$requirements" "$test_data" "$root/python/pyproject.toml")
stamp=$root/.venv/ready

if [ ! -f "$stamp" ] || [ "$(cat "$stamp")" != "$digest" ]; then
    "$root/scripts/need.sh" python3 venv
    rm -rf "$root/.venv"
    echo "creating .venv" >&2
    python3 -m venv "$root/.venv" >&2
    "$root/.venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-compile \
        --requirement "$requirements" --editable "$root/python" >&2
    "$root/.venv/bin/python" -m pip install --quiet --disable-pip-version-check --no-compile \
        --no-deps --requirement "$test_data" >&2
    echo "$digest" >"$stamp"
fi
echo "$root/.venv/bin/python"
