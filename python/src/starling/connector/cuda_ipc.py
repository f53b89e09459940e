"""Exports GPU memory and events to the local Starling node through CUDA IPC."""

import ctypes
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

# Values of CUpointer_attribute.
_DEVICE_ORDINAL = 9
_IS_LEGACY_CUDA_IPC_CAPABLE = 10

# CU_EVENT_DISABLE_TIMING | CU_EVENT_INTERPROCESS
_IPC_EVENT_FLAGS = 0x2 | 0x4
# Reusing an event early only delays a copy.
_EVENTS_PER_STEP_IN_FLIGHT = 8

_IPC_HANDLE_BYTES = 64
_UUID_BYTES = 16


class Driver:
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

    def device_of(self, pointer: ctypes.c_uint64) -> ctypes.c_int:
        device = ctypes.c_int()
        ordinal = self.pointer_attribute(_DEVICE_ORDINAL, pointer)
        self.call("cuDeviceGet", ctypes.byref(device), ordinal)
        return device

    def uuid_of(self, device: ctypes.c_int) -> str:
        uuid = ctypes.create_string_buffer(_UUID_BYTES)
        self.call("cuDeviceGetUuid_v2", uuid, device)
        return uuid.raw.hex()

    def address_range(self, address: int) -> tuple[int, int]:
        """Returns the start and the size of the allocation or mapping that holds `address`."""
        base = ctypes.c_uint64()
        length = ctypes.c_size_t()
        pointer = ctypes.c_uint64(address)
        self.call("cuMemGetAddressRange_v2", ctypes.byref(base), ctypes.byref(length), pointer)
        return base.value, length.value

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


class StepEvents:
    """Interprocess events that tell the node when the GPU has finished a step.

    Step `n` uses event `n % len(handles)`. Until it is launched, its event stands for the latest
    step that has been, so that the node can wait for a step that is only scheduled.
    """

    def __init__(self, data_ptr: int, max_steps_in_flight: int) -> None:
        """Creates the events on the GPU that owns `data_ptr`."""
        self._driver = driver = Driver()
        self._max_steps_in_flight = max_steps_in_flight
        num_events = _EVENTS_PER_STEP_IN_FLIGHT * max_steps_in_flight
        self._events = [ctypes.c_void_p() for _ in range(num_events)]
        self.handles: list[str] = []

        with driver.primary_context(driver.device_of(ctypes.c_uint64(data_ptr))):
            for event in self._events:
                handle = ctypes.create_string_buffer(_IPC_HANDLE_BYTES)
                driver.call("cuEventCreate", ctypes.byref(event), _IPC_EVENT_FLAGS)
                driver.call("cuIpcGetEventHandle", handle, event)
                self.handles.append(handle.raw.hex())

    def record(self, step: int, stream: int) -> None:
        """Marks the end of `step` on a `CUstream`, whose context must be current."""
        for number in range(step, step + self._max_steps_in_flight + 1):
            event = self._events[number % len(self._events)]
            self._driver.call("cuEventRecord", event, ctypes.c_void_p(stream))


def export_allocation(data_ptr: int, size: int) -> dict[str, object]:
    """Describes `size` bytes of GPU memory at `data_ptr` so that the node can map them.

    The result is the JSON form of `starling_kv_transport::CudaAllocation`. It grants read and write
    access to the whole `cudaMalloc` allocation around the range, so it must not be logged.

    Raises:
        RuntimeError: The memory cannot be shared through CUDA IPC.
    """
    driver = Driver()
    pointer = ctypes.c_uint64(data_ptr)
    device = driver.device_of(pointer)

    with driver.primary_context(device):
        if not driver.pointer_attribute(_IS_LEGACY_CUDA_IPC_CAPABLE, pointer):
            raise RuntimeError(
                "CUDA IPC cannot share the KV cache because it was not allocated with cudaMalloc; "
                "start vLLM without --enable-sleep-mode and --enable-cumem-allocator, or SGLang "
                "without --enable-memory-saver, and remove "
                "expandable_segments:True and backend:cudaMallocAsync from PYTORCH_ALLOC_CONF and "
                "PYTORCH_CUDA_ALLOC_CONF"
            )
        base, length = driver.address_range(data_ptr)
        offset = data_ptr - base
        if not 0 < size <= length - offset:
            raise RuntimeError(
                f"{size} bytes at offset {offset} do not fit a CUDA allocation of {length} bytes"
            )
        handle = ctypes.create_string_buffer(_IPC_HANDLE_BYTES)
        driver.call("cuIpcGetMemHandle", handle, ctypes.c_uint64(base))

    return {
        "device_uuid": driver.uuid_of(device),
        "ipc_handle": handle.raw.hex(),
        "offset": offset,
        "size": size,
    }


def export_rank(ranges: Iterable[tuple[int, int]]) -> dict[str, object]:
    """Returns a `RankDescription` whose offsets run through `ranges` of address and size."""
    first, *others = (export_allocation(*each) for each in ranges)
    return {"cuda": first, "extra_allocations": others}
