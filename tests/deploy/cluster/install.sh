#!/bin/sh
# Unpacks the programs of a Kubernetes node, unless they are up to date, and prints their directory.
# Needs micromamba, and Debian or Ubuntu. The packages are not installed, because that would start containerd.
set -eu

conda='kubernetes-server=1.34.3 kubernetes-node=1.34.3 etcd=3.4.16 coredns=1.8.4'
debian='containerd runc containernetworking-plugins catatonit'
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/starling/node-tools

if [ "$(cat "$prefix/ready" 2>/dev/null)" != "$conda $debian" ]; then
    echo "unpacking $conda $debian into $prefix"
    rm -rf "$prefix"
    mkdir -p "$prefix"
    cd "$prefix"

    micromamba create --yes --quiet --prefix "$prefix/conda" --override-channels -c conda-forge $conda
    apt-get download -qq $debian || { apt-get update -qq && apt-get download -qq $debian; }
    for package in *.deb; do
        dpkg-deb --extract "$package" .
        rm "$package"
    done
    echo "$conda $debian" >ready
fi >&2
echo "$prefix"
