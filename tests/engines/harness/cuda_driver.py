"""The CUDA driver API through ctypes. Pointers, streams and events are integers.

This module imports only the standard library, so that scripts in other environments can use it.
"""

import ctypes
from collections.abc import Callable, Sequence
from ctypes import byref, c_uint64

INTERPROCESS_EVENT = 0x2 | 0x4
LAZY_ENABLE_PEER_ACCESS = 1
STREAM_ACCESS_ORDER = 1
POSIX_FILE_DESCRIPTOR = 1
GRANULARITY = 2 << 20

_NON_BLOCKING_STREAM = 1
_NOT_READY = 600
_HostFunction = ctypes.CFUNCTYPE(None, c_uint64)


class _IpcHandle(ctypes.Structure):
    _fields_ = [("bytes", ctypes.c_ubyte * 64)]


class CudaError(Exception):
    """The arguments are the function's name and its CUresult."""

    @property
    def code(self) -> int:
        return self.args[1]


class Driver:
    def __init__(self, library: str = "libcuda.so.1") -> None:
        self._library = ctypes.CDLL(library)
        self._host_functions: dict[int, Callable[[], None]] = {}
        self._run_host_function = _HostFunction(lambda key: self._host_functions.pop(key)())
        self.call("cuInit", 0)

    def call(self, function: str, *arguments: object) -> None:
        widened = (c_uint64(each) if isinstance(each, int) else each for each in arguments)
        if status := getattr(self._library, function)(*widened):
            raise CudaError(function, status)

    def get(self, function: str, *arguments: object) -> int:
        """Calls a function whose first parameter receives the result."""
        result = c_uint64()
        self.call(function, byref(result), *arguments)
        return result.value

    def use_gpu(self, ordinal: int) -> int:
        """Retains a GPU's primary context, makes it current and returns it."""
        context = self.get("cuDevicePrimaryCtxRetain", ordinal)
        self.call("cuCtxSetCurrent", context)
        return context

    def uuid(self, ordinal: int) -> bytes:
        uuid = ctypes.create_string_buffer(16)
        self.call("cuDeviceGetUuid_v2", uuid, ordinal)
        return uuid.raw

    def allocate(self, size: int) -> int:
        return self.get("cuMemAlloc_v2", size)

    def free_bytes(self) -> int:
        return self.get("cuMemGetInfo_v2", byref(c_uint64()))

    def reserve(self, size: int) -> int:
        return self.get("cuMemAddressReserve", size, 0, 0, 0)

    def create_chunk(self, size: int, gpu: int, handle_types: int = POSIX_FILE_DESCRIPTOR) -> int:
        """Returns the handle of new physical memory."""
        properties = (ctypes.c_int * 8)(1, handle_types, 1, gpu)
        return self.get("cuMemCreate", size, properties, 0)

    def map_chunk(self, pointer: int, size: int, handle: int) -> None:
        """Maps physical memory, and releases its handle."""
        self.call("cuMemMap", pointer, size, 0, handle, 0)
        self.call("cuMemRelease", handle)

    def grant_access(self, pointer: int, size: int, gpu: int) -> None:
        self.call("cuMemSetAccess", pointer, size, (ctypes.c_int * 3)(1, gpu, 3), 1)

    def create_stream(self) -> int:
        return self.get("cuStreamCreate", _NON_BLOCKING_STREAM)

    def write(self, pointer: int, data: bytes) -> None:
        self.call("cuMemcpyHtoD_v2", pointer, data, len(data))
        self.call("cuStreamSynchronize", None)

    def read(self, pointer: int, size: int) -> bytes:
        buffer = ctypes.create_string_buffer(size)
        self.call("cuMemcpyDtoH_v2", buffer, pointer, size)
        return buffer.raw

    def copy_batch(
        self,
        copies: Sequence[tuple[int, int, int]],
        stream: int,
        access_order: int = STREAM_ACCESS_ORDER,
        function: str = "cuMemcpyBatchAsync_v2",
    ) -> None:
        """Each copy is a destination, a source and a size."""
        columns = [(c_uint64 * len(copies))(*column) for column in zip(*copies, strict=True)]
        attributes = (ctypes.c_int * 6)(access_order)
        failed_index = [] if function.endswith("_v2") else [byref(c_uint64())]
        starts = byref(c_uint64(0))
        self.call(function, *columns, len(copies), attributes, starts, 1, *failed_index, stream)

    def launch(self, stream: int, function: Callable[[], None]) -> None:
        """Runs `function`, which must not be pending already, in stream order."""
        self._host_functions[id(function)] = function
        self.call("cuLaunchHostFunc", stream, self._run_host_function, id(function))

    def is_complete(self, event: int) -> bool:
        try:
            self.call("cuEventQuery", event)
        except CudaError as error:
            if error.code != _NOT_READY:
                raise
            return False
        return True

    def export_memory(self, pointer: int) -> bytes:
        return self._export("cuIpcGetMemHandle", pointer)

    def export_event(self, event: int) -> bytes:
        return self._export("cuIpcGetEventHandle", event)

    def open_memory(self, handle: bytes, flags: int = LAZY_ENABLE_PEER_ACCESS) -> int:
        return self.get("cuIpcOpenMemHandle_v2", _IpcHandle.from_buffer_copy(handle), flags)

    def open_event(self, handle: bytes) -> int:
        return self.get("cuIpcOpenEventHandle", _IpcHandle.from_buffer_copy(handle))

    def shadow(self, pointer: int, size: int) -> memoryview:
        """Returns the bytes of emulated device memory, for code that stands in for a kernel."""
        self._library.cuda_emulator_shadow.restype = ctypes.c_void_p
        address = self._library.cuda_emulator_shadow(c_uint64(pointer), c_uint64(size))
        assert address, "not a range of device memory"
        return memoryview((ctypes.c_ubyte * size).from_address(address)).cast("B")

    def prefault(self, pointer: int, size: int) -> None:
        """Speeds up the first access to the shadow of a range."""
        self._library.cuda_emulator_prefault(c_uint64(pointer), c_uint64(size))

    def _export(self, function: str, subject: int) -> bytes:
        handle = _IpcHandle()
        self.call(function, byref(handle), subject)
        return bytes(handle)
