#!/bin/sh
# Usage: test_upgrade.sh [OLD_BINARY NEW_BINARY]
# Upgrades a cluster node by node under load, and rolls it back. Without arguments, the old binary is a build of this tree,
# and the new one a build of a copy whose messages have an additional field.
set -eu

case $# in
    0) ;;
    2) old=$(realpath -e "$1") new=$(realpath -e "$2") ;;
    *) echo "usage: $0 [OLD_BINARY NEW_BINARY]" >&2; exit 2 ;;
esac
cd "$(dirname "$0")/.."
python=$(scripts/venv.sh)

if [ $# = 0 ]; then
    scripts/need.sh cargo cc
    target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
    work=$target/upgrade
    old=$target/debug/starling
    new=$work/target/debug/starling
    cargo build --locked --features test-dependencies --bin starling
    rm -rf "$work/source"
    mkdir -p "$work/source"
    git ls-files -z --cached --others --exclude-standard | tar -c --null -T - --ignore-failed-read | tar -x -C "$work/source"
    "$python" tests/upgrade/next_release.py "$work/source"
    # A separate target directory keeps the copy's artifacts from replacing this tree's.
    cargo build --locked --bin starling --manifest-path "$work/source/Cargo.toml" --target-dir "$work/target"
fi

STARLING_TEST_BINARY=$old STARLING_TEST_NEW_BINARY=$new exec "$python" -m pytest tests/upgrade
