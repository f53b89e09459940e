#!/bin/bash
# Runs node.sh in its own namespaces and cgroups until standard input closes. Then removes the cgroups and $CLUSTER_DIR.
# Mounts, links and firewall rules disappear with their namespaces.
set -euo pipefail
here=$(dirname "$0")
name=$(basename "$CLUSTER_DIR")
cgroups=()

create_cgroup() {
    mkdir "$1/$name"
    cgroups+=("$1/$name")
}

create_v1_cgroups() {
    local controller path parent
    while IFS=: read -r _ controller path; do
        controller=${controller#name=}
        parent=/sys/fs/cgroup/${controller:-unified}${path%/}
        [ -d "$parent" ] || continue
        create_cgroup "$parent"

        case $controller in
        # A new cpuset has no CPUs and no memory.
        cpuset) cp "$parent"/cpuset.{cpus,mems} "$parent/$name" ;;
        # With the default weight, the whole cluster would compete as one thread.
        cpu | cpu,cpuacct) echo 16384 >"$parent/$name/cpu.shares" ;;
        esac
    done </proc/self/cgroup
}

remove_cgroup() {
    for _ in $(seq 300); do
        find "$1" -depth -type d -delete 2>/dev/null && return
        sleep 0.2
    done
    echo "failed to remove $1" >&2
}

clean_up() {
    # The end of the node's first process ends all others in its PID namespace.
    {
        jobs -p | xargs --no-run-if-empty kill -KILL || true
        wait
    } 2>/dev/null
    for cgroup in "${cgroups[@]}"; do remove_cgroup "$cgroup"; done
    rm -rf --one-file-system "$CLUSTER_DIR"
}

start_node() {
    # The cgroups are joined inside the PID namespace, so that node.sh can see and move all their processes.
    local join='for cgroup; do echo 0 >"$cgroup/cgroup.procs"; done
        exec unshare --cgroup "$NODE_TOOLS/usr/bin/catatonit" -- "$0" "$@"'
    exec setpriv --pdeathsig KILL unshare --ipc --mount --net --pid --uts --mount-proc --kill-child \
        sh -ec "$join" "$here/node.sh" "${cgroups[@]}"
}

trap clean_up EXIT
mkdir "$CLUSTER_DIR/log"

if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    # In cgroup v2, only the root can both have processes and pass controllers to a child.
    create_cgroup /sys/fs/cgroup
else
    create_v1_cgroups
fi

start_node </dev/null &>"$CLUSTER_DIR/log/node.log" &
socat "TCP-LISTEN:$API_PORT,bind=127.0.0.1,fork,nodelay,backlog=128" "UNIX-CONNECT:$CLUSTER_DIR/api.sock" &>"$CLUSTER_DIR/log/relay.log" &
read -r || true
