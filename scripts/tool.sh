#!/bin/sh
# Usage: tool.sh typos|cargo-deny|cargo-nextest [ARGUMENTS...]
# Runs a pinned development tool. On first use, installs it under target/: from conda-forge if possible, otherwise from source.
set -eu
cd "$(dirname "$0")/.."

tool=$1
shift
case "$tool" in
typos) crate=typos-cli@1.47.0 ;;
cargo-deny) crate=cargo-deny@0.19.0 ;;
cargo-nextest) crate=cargo-nextest@0.9.132 ;;
*) echo "tool.sh: unknown tool: $tool" >&2; exit 2 ;;
esac
version=${crate#*@}
prefix=$(realpath -m "${CARGO_TARGET_DIR:-target}/tools/$tool-$version")

install_prebuilt() {
    # --no-deps avoids installing a second Rust toolchain.
    command -v micromamba >/dev/null &&
        micromamba create --yes --quiet --no-deps --prefix "$prefix" --override-channels -c conda-forge "$tool=$version" &&
        "$prefix/bin/$tool" --version
}

if [ ! -x "$prefix/bin/$tool" ]; then
    echo "installing $tool $version" >&2
    install_prebuilt >&2 || cargo install --locked --force --root "$prefix" "$crate"
fi
exec "$prefix/bin/$tool" "$@"
