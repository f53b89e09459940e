#!/bin/bash
# Usage: run.sh COMMAND...
# Runs a command with a new one-node Kubernetes cluster that has the test images. As with kind, the command reaches only the API
# server. The cluster is removed when this script ends, even by SIGKILL. IP_FAMILY=ipv6 selects IPv6 for pods and Services.
set -euo pipefail
: "${1:?usage: run.sh COMMAND...}"
here=$(dirname "$(realpath "$0")")
scripts=$here/../../../scripts

if [ "$(id -u)" != 0 ]; then
    echo "a local cluster needs root; to use an existing cluster, run: make test-deploy CONTEXT=NAME" >&2
    exit 1
fi
"$scripts/need.sh" ip iptables openssl socat
python=$("$scripts/venv.sh")
PATH=$("$scripts/install_deploy_tools.sh"):$PATH
NODE_TOOLS=$("$here/install.sh")
API_PORT=$("$python" -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
CLUSTER_DIR=$(mktemp -d -t starling-cluster.XXXXXX)
export NODE_TOOLS API_PORT CLUSTER_DIR KUBECONFIG=$CLUSTER_DIR/kubeconfig KUBECACHEDIR=$CLUSTER_DIR/cache

# The supervisor has its own session, so that an interrupt does not reach it. It cleans up when this pipe closes.
exec 3> >(exec setsid "$here/supervise.sh")
supervisor=$!
trap 'exec 3>&-; wait $supervisor' EXIT

run_child() { setpriv --pdeathsig TERM "$@" 3>&-; }

run_child "$python" "$here/../images.py" "$CLUSTER_DIR/images.part" --pause "$NODE_TOOLS/usr/bin/catatonit"
mv "$CLUSTER_DIR/images.part" "$CLUSTER_DIR/images.tar"

deadline=$((SECONDS + 300))
until [ -e "$CLUSTER_DIR/ready" ]; do
    if [ -e "$CLUSTER_DIR/stopped" ] || ((SECONDS > deadline)); then
        echo "the cluster did not start" >&2
        tail "$CLUSTER_DIR"/log/*.log >&2
        exit 1
    fi
    sleep 0.5
done

STARLING_TEST_CONTEXT=starling-test run_child "$@"
