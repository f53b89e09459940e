#!/usr/bin/env bash
# Usage: test.sh [FILTER...]
# Runs the unit tests, the simulation's first seeds and the smoke tests. Needs only Cargo and a C compiler.
# Leaves each test executable's output in target/test-logs, from which test_all.py learns what has passed.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/need.sh cargo cc

logs=$(realpath -m "${CARGO_TARGET_DIR:-target}/test-logs")
mkdir -p "${logs%/*}"
exec 9>"$logs.lock"
flock --nonblock 9 || { echo "waiting for another test run in this checkout"; flock 9; }
rm -rf "$logs"
mkdir -p "$logs"/{unit,simulation,smoke}

# nproc obeys the OpenMP variables, and not a container's CPU quota.
cores=$(env --unset OMP_NUM_THREADS --unset OMP_THREAD_LIMIT nproc)
if read -r quota period 2>/dev/null </sys/fs/cgroup/cpu.max && [ "$quota" != max ]; then
    cores=$((quota / period < cores ? quota / period : cores))
fi

# Many tests spend part of their time waiting for a socket or a process.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$((cores < 16 ? cores + 1 : 16))}
# The tests of a crate share one process, and on many cores they exceed the usual 1,024 file descriptors.
ulimit -Sn hard

# Left to test_all.py: the embedded engine, whose optimized tests compile slowly, and the benchmark and fuzz crates.
excluded=(starling-{engine,backend-cpu,bench,bench-http,bench-transfer,membership-scale,fuzz})

summary=()
verdict=PASSED

# Builds the tests, and lists each executable as "TARGET<tab>PACKAGE_DIRECTORY<tab>PATH".
build() {
    cargo test --locked --workspace "${excluded[@]/#/--exclude=}" --no-run --message-format json-render-diagnostics \
        --lib --test arch --test reference_docs --test simulation --test smoke |
        sed -nE 's/.*"manifest_path":"([^"]*)\/Cargo.toml".*"name":"([^"]*)".*"test":true\},.*"executable":"([^"]*)".*/\2\t\1\t\3/p' \
            >"$logs/executables" &&
        cargo build --locked --workspace --examples
}

# run_executable SUITE LINE [FILTER...] runs one line of that list as Cargo would, and copies its output to a log.
run_executable() {
    local directory path
    IFS=$'\t' read -r _ directory path <<<"$2"

    # The tests reach only their own servers, for which no proxy applies.
    # The timeout only ends a hung test, which the output names.
    (cd "$directory" && NO_PROXY=127.0.0.1,::1,localhost exec timeout --foreground 30m "$path" "${@:3}") </dev/null 2>&1 |
        tee "$logs/$1/${path##*/}"
    return "${PIPESTATUS[0]}"
}

# Prints one line for a crate whose tests pass, and their whole output otherwise.
run_crate() {
    local output
    local line=${!#}

    if output=$(run_executable unit "$line" "${@:1:$#-1}"); then
        printf '%-28s %s\n' "${line%%$'\t'*}" "${output##*test result: }"
    else
        printf '%s\n%-28s FAILED\n' "$output" "${line%%$'\t'*}"
        return 1
    fi
}

largest_first() {
    while IFS= read -r line; do
        printf '%s\t%s\n' "$(stat --format %s "${line##*$'\t'}")" "$line"
    done | sort --numeric-sort --reverse | cut --fields 2-
}

# Two crates run at a time, so that no core idles during a crate's last tests.
unit() {
    export logs
    export -f run_executable run_crate
    grep -vE $'^(simulation|smoke)\t' "$logs/executables" | largest_first |
        xargs --delimiter '\n' --max-args 1 --max-procs 2 bash -c 'run_crate "$@"' - "$@"
}

# With one thread, the seeds' progress would split the line that has the test's result.
simulation() {
    RUST_TEST_THREADS=$((RUST_TEST_THREADS > 1 ? RUST_TEST_THREADS : 2)) \
        run_executable simulation "$(grep $'^simulation\t' "$logs/executables")" --nocapture "${@:-invariants_hold}"
}

smoke() {
    run_executable smoke "$(grep $'^smoke\t' "$logs/executables")" "$@"
}

# stage TITLE FUNCTION [FILTER...]
stage() {
    local start=$SECONDS
    local result=ok
    printf '\n== %s\n' "$1"

    # A process that outlives the stage, such as a compiler cache, must not inherit the lock.
    "${@:2}" 9>&- || { result=FAILED; verdict=FAILED; }

    if [ -d "$logs/$2" ]; then
        result+=$(cat "$logs/$2"/* | awk '/^test result: / { passed += $4; failed += $6 }
            END { printf ": %d passed, %d failed", passed, failed }')
    fi
    summary+=("$(printf '%5d s  %-16s %s' $((SECONDS - start)) "$1" "$result")")
}

stage build build
if [ "$verdict" = PASSED ]; then
    stage "unit tests" unit "$@"
    stage simulation simulation "$@"
    stage "smoke tests" smoke "$@"
fi

printf '\n== summary\n'
printf '%s\n' "${summary[@]}"
grep -rhE '^test .* \.\.\. FAILED' "$logs" || true
while IFS= read -r log; do
    echo "crashed or hung: $log"
    verdict=FAILED
done < <(grep -rL '^test result: ' "$logs"/*/)
if [ "$verdict" = PASSED ] && ! grep -rqE '^test result: ok\. [1-9]' "$logs"; then
    echo "no test here matches \"$*\"; try: make test-all ARGS='$*'"
    verdict=FAILED
fi
cat <<TEXT

Left to \`make test-all\`: the other system and integration tests, the named simulation scenarios, the doc tests,
the Python tests, the unit tests of the embedded engine and the benchmarks, and those that are slow or need a model,
UCX, IPv6 or the sources of the Kubernetes client.
Left to their own targets in \`make help\`: real engines, clients, the dashboard, deployment, GPUs and RDMA.

$verdict in $SECONDS s
TEXT
[ "$verdict" = PASSED ]
