"""Exports GPU memory to the local Starling node through CUDA IPC."""

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager

# Values of CUpointer_attribute.
_DEVICE_ORDINAL = 9
_IS_LEGACY_CUDA_IPC_CAPABLE = 10

_IPC_HANDLE_BYTES = 64
_UUID_BYTES = 16


class _Driver:
    """The CUDA driver API, with error codes raised as RuntimeError."""

    def __init__(self) -> None:
        try:
            self._library = ctypes.CDLL("libcuda.so.1")
        except OSError as error:
            raise RuntimeError(
                f"cannot load the NVIDIA driver ({error}); other accelerators are not supported"
            ) from error

    def call(self, function: str, *args: object) -> None:
        status = self._library[function](*args)
        if status != 0:
            name = ctypes.c_char_p()
            self._library.cuGetErrorName(status, ctypes.byref(name))
            raise RuntimeError(
                f"{function} failed: {name.value.decode() if name.value else status}"
            )

    def pointer_attribute(self, attribute: int, pointer: ctypes.c_uint64) -> int:
        value = ctypes.c_int()
        self.call("cuPointerGetAttribute", ctypes.byref(value), attribute, pointer)
        return value.value

    @contextmanager
    def primary_context(self, device: ctypes.c_int) -> Iterator[None]:
        """Makes the context that PyTorch uses for `device` current on this thread."""
        context = ctypes.c_void_p()
        self.call("cuDevicePrimaryCtxRetain", ctypes.byref(context), device)
        try:
            self.call("cuCtxPushCurrent_v2", context)
            try:
                yield
            finally:
                self.call("cuCtxPopCurrent_v2", ctypes.byref(context))
        finally:
            self.call("cuDevicePrimaryCtxRelease_v2", device)


def export_allocation(data_ptr: int, size: int) -> dict[str, object]:
    """Describes `size` bytes of GPU memory at `data_ptr` so that the node can map them.

    The result is the JSON form of `starling_cuda::CudaAllocation`. It grants read and write access
    to the whole `cudaMalloc` allocation around the range, so it must not be logged.

    Raises:
        RuntimeError: The memory cannot be shared through CUDA IPC.
    """
    driver = _Driver()
    pointer = ctypes.c_uint64(data_ptr)
    device = ctypes.c_int()
    ordinal = driver.pointer_attribute(_DEVICE_ORDINAL, pointer)
    driver.call("cuDeviceGet", ctypes.byref(device), ordinal)
    uuid = ctypes.create_string_buffer(_UUID_BYTES)
    driver.call("cuDeviceGetUuid_v2", uuid, device)

    with driver.primary_context(device):
        if not driver.pointer_attribute(_IS_LEGACY_CUDA_IPC_CAPABLE, pointer):
            raise RuntimeError(
                "CUDA IPC cannot share the KV cache because it was not allocated with cudaMalloc; "
                "start vLLM without --enable-sleep-mode and --enable-cumem-allocator, and remove "
                "expandable_segments:True and backend:cudaMallocAsync from PYTORCH_ALLOC_CONF and "
                "PYTORCH_CUDA_ALLOC_CONF"
            )
        base = ctypes.c_uint64()
        length = ctypes.c_size_t()
        driver.call("cuMemGetAddressRange_v2", ctypes.byref(base), ctypes.byref(length), pointer)
        offset = data_ptr - base.value
        if not 0 < size <= length.value - offset:
            raise RuntimeError(
                f"{size} bytes at offset {offset} do not fit a CUDA allocation of "
                f"{length.value} bytes"
            )
        handle = ctypes.create_string_buffer(_IPC_HANDLE_BYTES)
        driver.call("cuIpcGetMemHandle", handle, base)

    return {
        "device_uuid": uuid.raw.hex(),
        "ipc_handle": handle.raw.hex(),
        "offset": offset,
        "size": size,
    }
