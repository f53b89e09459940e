#!/bin/sh
# Usage: need.sh [--install] PREREQUISITE...
# Checks build and test prerequisites, and prints one command that installs the missing Debian packages.
# Only with --install does it run that command, which needs root.
set -eu

log() { printf '%s\n' "$*" >&2; }

may_install=false
if [ "${1:-}" = --install ]; then
    may_install=true
    shift
fi

# need PROBE_COMMAND PACKAGE DESCRIPTION
packages=
need() {
    if sh -c "$1" >/dev/null 2>&1; then return 0; fi
    log "missing: $3"
    packages="$packages $2"
}

for prerequisite in "$@"; do
    case "$prerequisite" in
    cargo)
        command -v cargo >/dev/null 2>&1 || { log "missing: Rust 1.100 or newer. Install it from https://rustup.rs"; exit 1; }
        version=$(rustc --version | sed 's/^rustc 1\.\([0-9]*\)\..*/\1/')
        [ "$version" -ge 100 ] 2>/dev/null || { log "Rust 1.100 or newer is required, found $(rustc --version). Run: rustup update stable"; exit 1; }
        ;;
    cc) need 'command -v cc' build-essential 'a C compiler' ;;
    c++) need 'command -v c++' build-essential 'a C++ compiler' ;;
    chromium) need 'command -v chromium-headless-shell' chromium-headless-shell 'headless Chromium' ;;
    ip) need 'command -v ip' iproute2 'the ip command' ;;
    curl) need 'command -v curl' curl 'curl' ;;
    git) need 'command -v git' git 'Git' ;;
    iptables) need 'command -v iptables' iptables 'iptables' ;;
    socat) need 'command -v socat' socat 'socat' ;;
    ucx) need '/sbin/ldconfig -p | grep -F libucp.so.0' libucx0 'UCX' ;;
    qemu) need 'command -v qemu-system-x86_64' qemu-system-x86 'QEMU' ;;
    qemu-user) need 'command -v qemu-aarch64' qemu-user 'QEMU user-mode emulation' ;;
    aarch64-cc) need 'command -v aarch64-linux-gnu-g++' g++-aarch64-linux-gnu 'a cross compiler for aarch64' ;;
    docker) docker version >/dev/null 2>&1 || { log "missing: a running Docker engine. See https://docs.docker.com/engine/install"; exit 1; } ;;
    helm) command -v helm >/dev/null 2>&1 || { log "missing: Helm. See https://helm.sh/docs/intro/install"; exit 1; } ;;
    busybox) need 'command -v busybox && ! ldd "$(command -v busybox)"' busybox-static 'a statically linked BusyBox' ;;
    valgrind) need 'command -v valgrind' valgrind 'Valgrind' ;;
    cmake) need 'command -v cmake' cmake 'cmake' ;;
    python3) need 'python3 -c "import sys; sys.exit(sys.version_info < (3, 10))"' python3 'Python 3.10 or newer' ;;
    node)
        # Debian's package is too old.
        node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' 2>/dev/null ||
            { log "missing: Node.js 26 or newer. Install it from https://nodejs.org"; exit 1; }
        ;;
    npm) need 'command -v npm' npm 'npm' ;;
    openssl) need 'command -v openssl' openssl 'OpenSSL' ;;
    systemd) need 'command -v systemd-analyze' systemd 'systemd' ;;
    pip) need 'python3 -m pip --version' python3-pip 'pip' ;;
    venv) need 'python3 -c "import venv, ensurepip"' python3-venv 'the Python module venv' ;;
    *) log "need.sh: unknown prerequisite: $prerequisite"; exit 2 ;;
    esac
done

[ -n "$packages" ] || exit 0
if ! "$may_install" || [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
    log "On Debian or Ubuntu: sudo apt-get install -y$packages"
    exit 1
fi

export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
# shellcheck disable=SC2086
apt-get install -y -qq --no-install-recommends $packages
exec "$0" "$@"
