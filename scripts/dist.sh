#!/bin/sh
# Builds the wheel, and extracts the stripped binary from it, into dist/. PROFILE selects the Cargo profile.
set -eu
cd "$(dirname "$0")/.."

profile=${PROFILE:-release}
version=1.17.0
venv=${XDG_CACHE_HOME:-$HOME/.cache}/starling/maturin-$version

scripts/need.sh cargo cc python3 venv
if [ ! -x "$venv/bin/maturin" ]; then
    python3 -m venv "$venv"
    "$venv/bin/python" -m pip install --quiet --disable-pip-version-check "maturin==$version"
fi

rm -rf dist
"$venv/bin/maturin" build --profile "$profile" --out dist
python3 -m zipfile --extract dist/*.whl dist/unpacked
install -m 755 dist/unpacked/*.data/scripts/starling dist/starling
rm -r dist/unpacked
ls -l dist
