#!/bin/sh
# Usage: install_vllm_release.sh VERSION
# Installs the official wheel of a vLLM release as an overlay: a folder to put on PYTHONPATH when running the Python of
# the `vllm` environment, which provides PyTorch, the other dependencies and the CPU kernels.
set -eu
cd "$(dirname "$0")/../tests/engines/environments"

version=$1
engines=${XDG_CACHE_HOME:-$HOME/.cache}/starling/engines
base=$engines/vllm
overlay=$engines/vllm-$version

../../../scripts/install_engine.sh vllm
if ! wheel=$(grep -F "vllm==$version " vllm_releases.txt); then
    echo "vllm_releases.txt has no hash for vLLM $version; the wheel is not verified" >&2
    wheel=vllm==$version
fi
digest=$(echo "$wheel" | cat - vllm_overlay.txt | sha256sum)
if [ "$(cat "$overlay/ready" 2>/dev/null)" = "$digest" ]; then exit 0; fi

echo "installing vLLM $version into $overlay" >&2
rm -rf "$overlay"
echo "$wheel" | "$base/bin/uv" pip install --quiet --python "$base/bin/python" --target "$overlay" \
    --no-deps --no-cache --only-binary :all: -r - -r vllm_overlay.txt

# The wheel's kernels need CUDA, and PyPI has no official CPU build.
find "$overlay/vllm" -name '*.so' -size +1M -delete
for kernels in _C _C_AVX2 _C_AVX512; do
    ln -sf "$base/lib/python3.11/site-packages/vllm/$kernels.abi3.so" "$overlay/vllm/"
done
echo "$digest" >"$overlay/ready"
