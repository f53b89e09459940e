#!/bin/sh
# Packages the SDK and the crates that it needs, and builds the README's example from those packages, outside the
# workspace. Fails if the example needs more than MAX_CRATES crates.
set -eu
cd "$(dirname "$0")/.."

MAX_CRATES=160
crates="starling-ids starling-codec starling-metrics starling-balance starling-platform starling-cluster starling-sdk"
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
app=$(mktemp -d)
trap 'rm -rf "$app"' EXIT

# A package's lock file would need its dependencies in a registry.
# shellcheck disable=SC2046,SC2086
cargo package --quiet --no-verify --exclude-lockfile --allow-dirty --target-dir "$app/packaged" $(printf -- '-p %s ' $crates)

mkdir "$app/src" "$app/vendor"
sed -n '/^```rust/,/^```$/{/^```/!p}' README.md >"$app/src/main.rs"
cp Cargo.lock "$app"
cat >"$app/Cargo.toml" <<TOML
[package]
name = "counter"
version = "0.1.0"
edition = "2024"

[dependencies]
starling-sdk = "0.3"
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }

# As in the workspace, so that its build of a dependency can be reused.
[profile.dev]
debug = false
split-debuginfo = "unpacked"
debug-assertions = false
overflow-checks = false

[patch.crates-io]
TOML
for crate in $crates; do
    mkdir "$app/vendor/$crate"
    # Packaged files have a fixed time, at which Cargo would reuse the build of older sources.
    tar --touch -xzf "$app/packaged/package/$crate"-[0-9]*.crate -C "$app/vendor/$crate" --strip-components 1
    echo "$crate = { path = \"vendor/$crate\" }" >>"$app/Cargo.toml"
done

cd "$app"
count=$(cargo tree --edges no-dev --prefix none | sed 's/ (\*)$//' | sort -u | grep -cv '^counter ')
echo "the example depends on $count crates"
[ "$count" -le "$MAX_CRATES" ]
cargo build --target-dir "$target"
