"""Usage: engine.py RANK SIZE [--async-allocator]

Stands in for an engine. Copies SIZE bytes from stdin to a GPU and prints their export as JSON.
When stdin closes, writes the memory's contents to stdout.
"""

import json
import runpy
import sys
from ctypes import CDLL, byref, c_int, c_size_t, c_uint64, c_void_p, create_string_buffer
from pathlib import Path

# Loaded by path, so that the test needs none of the package's dependencies.
CUDA_IPC = Path(__file__).parents[4] / "python/src/starling/connector/cuda_ipc.py"
# Like a PyTorch tensor, the cache starts inside its allocation.
OFFSET = 512

driver = CDLL("libcuda.so.1")


def call(function: str, *args: object) -> None:
    status = driver[function](*args)
    assert status == 0, f"{function} returned {status}"


def main(rank: int, size: int) -> None:
    call("cuInit", 0)
    devices = c_int()
    call("cuDeviceGetCount", byref(devices))
    context = c_void_p()
    call("cuDevicePrimaryCtxRetain", byref(context), rank % devices.value)
    call("cuCtxSetCurrent", context)

    base = c_uint64()
    if "--async-allocator" in sys.argv:
        call("cuMemAllocAsync", byref(base), c_size_t(OFFSET + size), None)
    else:
        call("cuMemAlloc_v2", byref(base), c_size_t(OFFSET + size))
    cache = c_uint64(base.value + OFFSET)

    # The export must work on a thread without a current context.
    call("cuCtxSetCurrent", None)
    allocation = runpy.run_path(str(CUDA_IPC))["export_allocation"](cache.value, size)
    call("cuCtxSetCurrent", context)

    call("cuMemcpyHtoD_v2", cache, sys.stdin.buffer.read(size), c_size_t(size))
    call("cuCtxSynchronize")
    print(json.dumps(allocation), flush=True)

    sys.stdin.buffer.read()
    contents = create_string_buffer(size)
    call("cuMemcpyDtoH_v2", contents, cache, c_size_t(size))
    sys.stdout.buffer.write(contents.raw)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]))
