#!/bin/sh
# Usage: test_durable.sh [directory|s3]...
# Runs 1,000 durable counters through STARLING_FAULTS faults (default 100) on each store. Needs root, curl and micromamba.
set -eu
cd "$(dirname "$0")/.."

seaweedfs_version=4.18
prefix=${XDG_CACHE_HOME:-$HOME/.cache}/starling/seaweedfs-$seaweedfs_version
export STARLING_FAULTS="${STARLING_FAULTS:-100}"
scripts/need.sh cargo cc curl ip python3

run_test() {
    cargo test --locked --workspace "$@" --test system -- --nocapture no_acknowledged_update_is_lost
}

# The nodes run in network namespaces, so the S3 port listens on all addresses, with credentials for this run.
run_on_s3() (
    [ -x "$prefix/bin/weed" ] ||
        micromamba create --yes --quiet --prefix "$prefix" --override-channels -c conda-forge "seaweedfs=$seaweedfs_version"

    data=$(mktemp -d)
    AWS_SECRET_ACCESS_KEY=$(python3 -c 'import secrets; print(secrets.token_hex())')
    export AWS_ACCESS_KEY_ID=starling AWS_SECRET_ACCESS_KEY AWS_ALLOW_HTTP=true STARLING_TEST_S3_PORT=8333
    export AWS_ENDPOINT="http://127.0.0.1:$STARLING_TEST_S3_PORT"
    "$prefix/bin/weed" server -dir "$data" -ip 127.0.0.1 -ip.bind 127.0.0.1 -master.volumeSizeLimitMB 64 \
        -s3 -s3.ip.bind 0.0.0.0 -s3.port.iceberg 0 >"$data/log" 2>&1 &
    server=$!
    trap 'kill -KILL "$server"; rm -rf "$data"' EXIT

    echo "s3.bucket.create -name starling" >"$data/commands"
    timeout 120 sh -c 'until "$0" shell -master 127.0.0.1:9333 <"$1" 2>&1 | grep -q "created bucket"; do sleep 1; done' \
        "$prefix/bin/weed" "$data/commands"

    # The first object makes the server allocate volumes. On a new server, that stalls writes for 15 s.
    timeout 120 sh -c 'until curl --silent --fail --max-time 20 --upload-file "$0" --aws-sigv4 aws:amz:us-east-1:s3 \
        --header "x-amz-content-sha256: UNSIGNED-PAYLOAD" --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        "$AWS_ENDPOINT/starling/ready"; do sleep 1; done' Cargo.lock
    timeout 120 sh -c 'until grep -q "Registered Volume 2" "$0"; do sleep 1; done' "$data/log"
    run_test --features s3
)

[ $# -gt 0 ] || set -- directory s3
for store; do
    echo "== $store"
    if [ "$store" = s3 ]; then run_on_s3; else run_test; fi
done
