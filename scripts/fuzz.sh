#!/bin/sh
# Usage: fuzz.sh TARGETS SECONDS [LIBFUZZER_FLAG... | INPUT_FILE...]
# Runs the fuzz targets in turn, or all of them if TARGETS is empty. Stops at the first finding.
set -eu
cd "$(dirname "$0")/.."

targets=${1:-$(basename -s .rs tests/fuzz/src/bin/*.rs)}
seconds=$2
shift 2
build=${CARGO_TARGET_DIR:-target}
limits="-timeout=10 -rss_limit_mb=1024"
scripts/need.sh cargo c++

for target in $targets; do
    # Cargo keeps the wrapped crates apart from other builds, and reuses the dependencies of `make up`.
    RUSTC_WORKSPACE_WRAPPER=$PWD/tests/fuzz/instrument.sh cargo build --locked --workspace --bin "$target" \
        --config profile.dev.package.starling-engine.incremental=true \
        --features starling/test-dependencies,starling-fuzz/libfuzzer
    if [ -f "${1:-}" ]; then
        exec "$build/debug/$target" $limits "$@"
    fi

    corpus=$build/fuzz/$target
    mkdir -p "$corpus"
    STARLING_FUZZ_CORPUS=$corpus "$build/debug/$target" -max_total_time="$seconds" -max_len=4096 \
        $limits -entropic_scale_per_exec_time=1 -print_final_stats=1 \
        -artifact_prefix="$corpus-" "$@" "$corpus"
done
