#!/bin/bash
# Usage: node.sh CGROUP...
# The control plane and the only node, inside the namespaces that supervise.sh has created.
set -euo pipefail
if [ "$(readlink /proc/1/exe)" != "$(realpath "$NODE_TOOLS/usr/bin/catatonit")" ]; then
    echo "node.sh would change this machine's mounts and network; use run.sh" >&2
    exit 1
fi

here=$(dirname "$0")
PATH=$NODE_TOOLS/conda/bin:$NODE_TOOLS/usr/bin:$NODE_TOOLS/usr/sbin:$PATH
export HOME=$CLUSTER_DIR
cd "$CLUSTER_DIR"
trap 'touch stopped' EXIT

if [ "${IP_FAMILY:-ipv4}" = ipv6 ]; then
    node_ip=fd00:244::1 pod_range=fd00:244::/64 service_range=fd00:96::/112 default_route=::/0
else
    node_ip=10.244.0.1 pod_range=10.244.0.0/16 service_range=10.96.0.0/16 default_route=0.0.0.0/0
fi
# Lowering this score needs a capability that containers often lack.
oom_score=$(cat /proc/self/oom_score_adj)

# On a small machine, a busy control plane would otherwise stall the pods until they consider each other dead.
start() { nice -n 6 "$@" &>"log/$1.log" & }

# run.sh enforces the deadline.
retry() { until "$@"; do sleep 1; done; }

isolate_files() {
    mkdir lib
    mount --bind lib /var/lib
    mount --bind log /var/log
    mount -t tmpfs tmpfs /run
}

# Leaves only the given cgroups in view, as the roots of their hierarchies.
isolate_cgroups() {
    mkdir /run/cgroup
    if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
        mount --bind "$1" /run/cgroup
        # A cgroup must be empty to pass controllers to its children.
        mkdir /run/cgroup/system
        for pid in 1 $$; do echo "$pid" >/run/cgroup/system/cgroup.procs; done
        sed -E 's/\w+/+&/g' /run/cgroup/cgroup.controllers >/run/cgroup/cgroup.subtree_control
    else
        mount -t tmpfs tmpfs /run/cgroup
        for cgroup in "$@"; do
            mount --bind -o X-mount.mkdir "$cgroup" "/run/cgroup/$(echo "$cgroup" | cut -d/ -f5)"
        done
    fi

    umount --recursive /sys
    mount -t sysfs sysfs /sys
    mount -o remount,bind,ro /sys
    mount --move /run/cgroup /sys/fs/cgroup
}

# The kubelet insists on kernel settings that apply to the whole machine, so it is shown files that have those values.
isolate_kernel_settings() {
    for directory in /proc/sys/{fs,kernel,vm}; do mount --bind -o ro "$directory" "$directory"; done

    while read -r setting value; do
        echo "$value" >"/run/${setting##*/}"
        mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
    done <<END
kernel/keys/root_maxbytes 25000000
kernel/keys/root_maxkeys 1000000
kernel/panic 10
kernel/panic_on_oops 1
vm/overcommit_memory 1
vm/panic_on_oom 0
END
}

create_network() {
    hostname node
    echo 1 >/proc/sys/net/ipv4/ip_forward
    ip link set lo up
    # Without a fixed address, a bridge takes that of one of its pods.
    ip link add pods address 02:00:00:00:00:01 up type bridge
    ip address add "$node_ip/${pod_range#*/}" dev pods nodad
    ip route add "$default_route" dev pods
}

write_credentials() {
    local token
    token=$(openssl rand -hex 16)
    echo "$token,admin,admin,system:masters" >tokens.csv
    openssl genrsa -out accounts.key 2048

    kubectl config set-cluster local --server "https://127.0.0.1:$API_PORT" --tls-server-name kubernetes \
        --certificate-authority apiserver.crt
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context starling-test --cluster local --user admin
    kubectl config use-context starling-test
}

write_configuration() {
    for file in "$here"/config/*; do
        sed -e "s|@NODE_IP@|$node_ip|; s|@POD_RANGE@|$pod_range|; s|@DEFAULT_ROUTE@|$default_route|" \
            -e "s|@CLUSTER_DIR@|$CLUSTER_DIR|; s|@NODE_TOOLS@|$NODE_TOOLS|" \
            -e "s|@OOM_SCORE@|$oom_score|; s|@OPEN_FILES@|$(ulimit -Hn)|" "$file" >"${file##*/}"
    done
}

start_control_plane() {
    start etcd --data-dir /run/etcd
    start kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir "$CLUSTER_DIR" \
        --advertise-address "$node_ip" --secure-port "$API_PORT" --service-cluster-ip-range "$service_range" \
        --token-auth-file tokens.csv --authorization-mode RBAC --kubelet-preferred-address-types InternalIP \
        --service-account-issuer https://kubernetes.default.svc \
        --service-account-key-file accounts.key --service-account-signing-key-file accounts.key
    start socat UNIX-LISTEN:api.sock,fork,backlog=128 "TCP:127.0.0.1:$API_PORT,nodelay"
    retry kubectl get --raw /readyz

    start kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
    start kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
        --root-ca-file apiserver.crt --service-account-private-key-file accounts.key --flex-volume-plugin-dir /run/volume-plugins
}

start_node_agents() {
    start containerd --config containerd.toml
    retry test -e images.tar -a -e /run/containerd/containerd.sock
    ctr --namespace k8s.io images import images.tar

    start kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip "$node_ip"
    start kube-proxy --kubeconfig kubeconfig --cluster-cidr "$pod_range" --conntrack-max-per-core 0 --oom-score-adj "$oom_score"
    start coredns -conf Corefile
    retry kubectl wait --for condition=Ready node/node

    mkdir /var/lib/volume
    kubectl apply --filename volume.yaml
}

isolate_files
isolate_cgroups "$@"
isolate_kernel_settings
mount --make-rshared /
create_network

write_credentials
write_configuration
start_control_plane
start_node_agents

touch ready
wait
