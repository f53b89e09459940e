#!/bin/sh
# Usage: install_gpu_tools.sh ucx|nixl|vm...
# Installs what tests/gpu needs, unless it is up to date. Needs x86-64 Linux.
#   ucx    conda-forge's UCX with its CUDA and verbs modules, without the CUDA toolkit; needs micromamba
#   nixl   a Python environment with NVIDIA's NIXL wheel, without PyTorch
#   vm     Debian's kernel and an initramfs for rdma_vm.sh; needs Debian 12
set -eu
cd "$(dirname "$0")/.."

tools=${XDG_CACHE_HOME:-$HOME/.cache}/starling/gpu
ucx_packages='ucx=1.22.0=h0b9aa6c_1 rdma-core=65.0'
nixl_packages='nixl-cu12==1.5.2 numpy==2.3.5'
# Each module follows its dependencies.
vm_modules='virtio virtio_ring virtio_pci_modern_dev virtio_pci_legacy_dev virtio_pci netfs fscache 9pnet 9pnet_virtio 9p
    crc32_generic udp_tunnel ip6_udp_tunnel ib_core ib_uverbs rdma_rxe veth'

install_ucx() {
    if ! command -v micromamba >/dev/null; then
        echo "missing: micromamba, which installs UCX. See https://mamba.readthedocs.io" >&2
        exit 1
    fi
    micromamba create --yes --quiet --prefix "$prefix" --override-channels -c conda-forge $ucx_packages
}

install_nixl() {
    scripts/need.sh python3 venv
    python3 -m venv "$prefix"
    "$prefix/bin/python" -m pip install --quiet --disable-pip-version-check --no-compile --no-deps $nixl_packages
}

# The kernel is unpacked, not installed. It is not pinned, because Debian removes superseded builds.
install_vm() {
    scripts/need.sh busybox
    work=$prefix/work
    mkdir -p "$work/initramfs/bin" "$work/initramfs/modules"
    package=$(apt-cache depends linux-image-amd64 | sed -n 's/^ *Depends: //p')
    (cd "$work" && apt-get download -qq "${package:?no kernel package is known; run apt-get update}")
    dpkg-deb --fsys-tarfile "$work"/*.deb | tar -x -C "$work" --wildcards './boot/vmlinuz-*' $(printf '*/%s.ko ' $vm_modules)
    mv "$work"/boot/vmlinuz-* "$prefix/kernel"

    for module in $vm_modules; do
        find "$work/lib" -name "$module.ko" -exec cp {} "$work/initramfs/modules" \;
        echo "$module" >>"$work/initramfs/modules/order"
    done
    cp "$(command -v busybox)" "$work/initramfs/bin"
    cp tests/gpu/vm/init "$work/initramfs"
    (cd "$work/initramfs" && find . | busybox cpio -o -H newc) >"$prefix/initramfs"
    rm -r "$work"
}

mkdir -p "$tools"
exec 9>"$tools/lock"
flock 9

for tool in "$@"; do
    case "$tool" in
    ucx) inputs=$ucx_packages ;;
    nixl) inputs=$nixl_packages ;;
    vm) inputs="$vm_modules $(cat tests/gpu/vm/init)" ;;
    *) echo "usage: install_gpu_tools.sh ucx|nixl|vm..." >&2; exit 2 ;;
    esac
    prefix=$tools/$tool
    digest=$(echo "$inputs" | sha256sum)
    if [ "$(cat "$prefix/ready" 2>/dev/null)" = "$digest" ]; then continue; fi

    echo "installing $tool into $prefix" >&2
    rm -rf "$prefix"
    "install_$tool" >&2
    echo "$digest" >"$prefix/ready"
done
