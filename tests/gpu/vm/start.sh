# Runs in the VM, with the host's programs. Sets up soft-RoCE and peer memory, then runs the job's command.
set -eu
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

# Both ends of the link are in the VM, which has no network card.
hostname rdma-vm
ip link set lo up
ip link add veth0 type veth peer name veth1
ip address add 192.0.2.1/24 dev veth0
ip link set veth0 up
ip link set veth1 up
rdma link add rxe0 type rxe netdev veth0
ulimit -l unlimited
ulimit -n 65536

# UCX registers device memory with verbs only if this file of nvidia-peermem exists.
mount -t tmpfs tmpfs /sys/kernel/mm
mkdir -p /sys/kernel/mm/memory_peers/nv_mem
echo emulated >/sys/kernel/mm/memory_peers/nv_mem/version

# GID 1 is the IPv4 address. Soft-RoCE's datagrams do not pass UCX's check of the destination GID.
export UCX_IB_GID_INDEX=1 UCX_UD_VERBS_ETH_DGID_CHECK=n

status=0
sh /run/job/command.sh </dev/null || status=$?
echo "$status" >/run/job/status
