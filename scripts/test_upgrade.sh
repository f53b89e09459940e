#!/bin/sh
# Usage: test_upgrade.sh [OLD_BINARY [NEW_BINARY]]
# Checks that the new binary serves what the old one has stored. The old one defaults to a build of release 0.2.0, and the new one to a
# build of this tree. Then upgrades a cluster node by node under load, and rolls it back. 0.2.0 cannot take part in that, so unless a
# later binary is given, the upgrade is from this tree to a copy whose messages have an additional field.
set -eu

first_release=9b5b44e9

if [ $# -gt 2 ]; then
    echo "usage: $0 [OLD_BINARY [NEW_BINARY]]" >&2
    exit 2
fi
old=${1:+$(realpath -e "$1")}
new=${2:+$(realpath -e "$2")}
cd "$(dirname "$0")/.."
python=$(scripts/venv.sh)
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$target/upgrade

# build TREE BINARY. A separate target directory keeps the copies' artifacts from replacing this tree's.
build() {
    scripts/need.sh cargo cc
    cargo build --locked --bin starling --manifest-path "$1/Cargo.toml" --target-dir "$work/target"
    cp "$work/target/debug/starling" "$2"
}

# run_tests OLD NEW FILE
run_tests() {
    STARLING_TEST_BINARY=$1 STARLING_TEST_NEW_BINARY=$2 "$python" -m pytest "tests/upgrade/$3"
}

if [ -z "$new" ]; then
    scripts/need.sh cargo cc
    cargo build --locked --features test-dependencies --bin starling
    new=$target/debug/starling
fi

if [ -n "$old" ] && ! "$old" --version | grep --quiet --word-regexp --fixed-strings 0.2.0; then
    run_tests "$old" "$new" test_stored_data.py
    run_tests "$old" "$new" test_rolling_upgrade.py
    exit
fi

if ! git cat-file -e "$first_release^{commit}" 2>/dev/null; then
    echo "this clone lacks release 0.2.0, commit $first_release; run \`git fetch --unshallow\`" >&2
    exit 1
fi
mkdir -p "$work/0.2.0"
git archive "$first_release" | tar -x -C "$work/0.2.0"
if [ -z "$old" ]; then
    old=$work/starling-0.2.0
    [ -x "$old" ] || build "$work/0.2.0" "$old"
fi
(
    export STARLING_TEST_OLD_PYTHON_PATH="$work/0.2.0/python/src"
    run_tests "$old" "$new" test_stored_data.py
)

# A given new binary need not match this tree.
[ $# -lt 2 ] || exit 0
rm -rf "$work/source"
mkdir -p "$work/source"
git ls-files -z --cached --others --exclude-standard | tar -c --null -T - --ignore-failed-read | tar -x -C "$work/source"
"$python" tests/upgrade/next_release.py "$work/source"
build "$work/source" "$work/starling-next"
run_tests "$new" "$work/starling-next" test_rolling_upgrade.py
