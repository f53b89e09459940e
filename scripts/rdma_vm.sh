#!/bin/sh
# Usage: rdma_vm.sh COMMAND...
# Runs a command in a QEMU VM that has soft-RoCE (rxe0), emulated GPUs with peer memory, and no network card.
# The VM sees the host's files read-only, except that /tmp, /run and /dev/shm are empty and writable. The command inherits
# the working directory and the variables selected below. Its output and errors go to stdout, and its exit status is returned.
# RDMA_VM_MEMORY (default 4G) sets the VM's memory, and RDMA_VM_TIMEOUT (default 1800) its lifetime in seconds.
set -eu
: "${1:?usage: rdma_vm.sh COMMAND...}"

root=$(cd "$(dirname "$0")/.." && pwd)
tools=${XDG_CACHE_HOME:-$HOME/.cache}/starling/gpu
emulator=$root/target/cuda-emulator
"$root/scripts/need.sh" cc ip qemu
"$root/scripts/install_gpu_tools.sh" ucx vm
"$root/scripts/build_cuda_emulator.sh" "$emulator"

job=$(mktemp -d)
trap 'rm -r "$job"' EXIT
trap 'exit 130' INT TERM
cp "$root/tests/gpu/vm/start.sh" "$job"

quote() { printf "'%s' " "$(printf %s "$1" | sed "s/'/'\\\\''/g")"; }

inherited='PATH|HOME|XDG_CACHE_HOME|(STARLING|UCX|CUDA|RUST|HF)_[A-Z0-9_]*|PYTHON[A-Z]*'
{
    echo "cd $(quote "$PWD") || exit"
    printf 'exec env '
    quote "LD_LIBRARY_PATH=$emulator"
    quote "LD_PRELOAD=$emulator/libpeer_memory.so"
    quote "STARLING_UCX_LIB=$tools/ucx/lib/libucp.so.0"
    for name in $(env | sed -En "s/^($inherited)=.*/\1/p"); do quote "$name=$(printenv "$name")"; done
    for argument in "$@"; do quote "$argument"; done
} >"$job/command.sh"

# With -icount, the VM's clock follows its instructions, so a busy host does not expire the VM's timeouts.
timeout --foreground "${RDMA_VM_TIMEOUT:-1800}" qemu-system-x86_64 \
    -accel tcg -icount shift=0,sleep=on -cpu max -smp 1 -m "${RDMA_VM_MEMORY:-4G}" \
    -nodefaults -nic none -display none -serial stdio -no-reboot \
    -kernel "$tools/vm/kernel" -initrd "$tools/vm/initramfs" \
    -append 'console=ttyS0 loglevel=0 panic=-1 mitigations=off cryptomgr.notests' \
    -virtfs local,path=/,mount_tag=root,security_model=none,readonly=on,multidevs=remap \
    -virtfs "local,path=$job,mount_tag=job,security_model=none" </dev/null

if [ ! -s "$job/status" ]; then
    echo "the VM stopped before the command had finished" >&2
    exit 125
fi
exit "$(cat "$job/status")"
