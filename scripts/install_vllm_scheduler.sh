#!/bin/sh
# Usage: install_vllm_scheduler.sh VERSION|newest
# Installs what tests/engines/differential needs, and prints the folder with vLLM's Python sources: those of the official
# wheel of a release. Needs micromamba and x86-64 Linux.
set -eu
cd "$(dirname "$0")/../tests/engines/environments"

version=$1
[ "$version" != newest ] || version=$(sed -n '$s/^vllm==\([^ ]*\).*/\1/p' vllm_releases.txt)
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/starling/engines/vllm-scheduler
sources=$prefix/releases/$version
../../../scripts/install_engine.sh vllm-scheduler

if [ ! -d "$sources" ]; then
    if ! wheel=$(grep -F "vllm==$version " vllm_releases.txt); then
        echo "vllm_releases.txt has no hash for vLLM $version; the wheel is not verified" >&2
        wheel=vllm==$version
    fi

    echo "installing vLLM $version into $sources" >&2
    rm -rf "$sources.partial"
    echo "$wheel" | "$prefix/bin/uv" pip install --quiet --python "$prefix/bin/python" --target "$sources.partial" \
        --no-deps --no-cache --only-binary :all: -r -
    find "$sources.partial" \( -name '*.so' -o -size +2M \) -type f -delete
    mv "$sources.partial" "$sources"
fi
echo "$sources"
