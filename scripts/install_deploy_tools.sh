#!/bin/sh
# Installs the pinned programs that tests/deploy runs, unless they are up to date, and prints their directory.
# Needs micromamba and x86-64 Linux.
set -eu

packages='kubernetes-client=1.34.3 kubernetes-helm=4.2.0 docker-compose=5.5.1 bubblewrap=0.11.1'
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/starling/deploy-tools

if [ "$(cat "$prefix/ready" 2>/dev/null)" != "$packages" ]; then
    if ! command -v micromamba >/dev/null; then
        echo "missing: micromamba, which installs kubectl and Helm. See https://mamba.readthedocs.io" >&2
        exit 1
    fi
    echo "installing $packages into $prefix" >&2
    rm -rf "$prefix"
    micromamba create --yes --quiet --prefix "$prefix" --override-channels -c conda-forge $packages >&2
    echo "$packages" >"$prefix/ready"
fi
echo "$prefix/bin"
