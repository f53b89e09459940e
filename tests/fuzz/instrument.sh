#!/bin/sh
# Wraps rustc, and adds the coverage counters that guide libFuzzer. The flags work on stable Rust.
exec "$@" -Copt-level=1 -Cdebug-assertions -Coverflow-checks -Cdebuginfo=0 -Clto=off \
    -Cpasses=sancov-module \
    -Cllvm-args=-sanitizer-coverage-level=3 \
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
    -Cllvm-args=-sanitizer-coverage-pc-table \
    -Cllvm-args=-sanitizer-coverage-trace-compares
