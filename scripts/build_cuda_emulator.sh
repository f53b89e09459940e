#!/bin/sh
# Usage: build_cuda_emulator.sh DIR
# Builds the CUDA driver emulator and its shims into DIR, unless they are up to date. See kv/cuda/emulator/README.md.
set -eu

mkdir -p "${1:?usage: build_cuda_emulator.sh DIR}"
out=$(cd "$1" && pwd)
script=$(realpath "$0")
cd "$(dirname "$script")/../kv/cuda/emulator"

# The RDMA VM cannot write to the directory, so the lock is on the directory itself.
exec 9<"$out"
flock 9
digest=$(cat "$script" ./*.[ch] shims/*.c | sha256sum)
if [ "$(cat "$out/ready" 2>/dev/null)" = "$digest" ]; then exit 0; fi

# build LIBRARY ARGUMENTS...: renames the result into place, because a running process may have the old file mapped.
build() {
    library=$1
    shift
    "${CC:-cc}" -std=c11 -D_GNU_SOURCE -O1 -g -Wall -Wextra -shared -fPIC -pthread -Wl,-soname,"$library" \
        -o "$out/$library.new" "$@" -ldl
    mv "$out/$library.new" "$out/$library"
}

# Stream threads outlive dlclose, so the library must stay loaded.
build libcuda.so.1 -fvisibility=hidden -Wl,-z,nodelete -Wl,-Bsymbolic ./*.c
build libnvidia-ml.so.1 shims/nvml.c
build libpeer_memory.so shims/peer_memory.c
ln -sf libcuda.so.1 "$out/libcuda.so"
echo "$digest" >"$out/ready"
