#!/bin/sh
# Usage: docs.sh [build|serve] [MKDOCS ARGUMENTS...]
# Installs the pinned MkDocs Material and Mermaid, and builds the documentation site in target/site or serves it.
set -eu
cd "$(dirname "$0")/.."

mermaid_version=13.0.0
cache=${XDG_CACHE_HOME:-$HOME/.cache}/starling/docs

scripts/need.sh python3 venv
[ -x "$cache/venv/bin/pip" ] || python3 -m venv "$cache/venv"
"$cache/venv/bin/python" -m pip install --quiet --disable-pip-version-check --requirement scripts/docs/requirements.txt

# The site bundles Mermaid, which the theme would otherwise load from a CDN.
export MERMAID_JS="$cache/mermaid-$mermaid_version.js"
if [ ! -f "$MERMAID_JS" ]; then
    scripts/need.sh npm
    archive=$cache/$(npm pack --loglevel error --pack-destination "$cache" "mermaid@$mermaid_version")
    tar -xzOf "$archive" package/dist/mermaid.min.js >"$MERMAID_JS.part"
    mv "$MERMAID_JS.part" "$MERMAID_JS"
    rm "$archive"
fi

[ $# -gt 0 ] || set -- build
export NO_MKDOCS_2_WARNING=1
exec "$cache/venv/bin/python" -m mkdocs "$@" --config-file scripts/docs/mkdocs.yml
