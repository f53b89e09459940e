"""Holds the GPU memory that the node will need, while an engine sizes its cache from the rest."""

import ctypes

from .cuda_ipc import Driver

# 96 MiB for the transfer buffer, 256 MiB for the page tables of the host cache, and the rest for
# the node's CUDA context. NVIDIA documents no size for that, and reports are of about 500 MiB.
NODE_BYTES = 1 << 30


class GpuReservation:
    """The GPU's context must be current for both methods, which raise the driver's errors."""

    def __init__(self) -> None:
        # Not from PyTorch, which would count the memory as its own and could use it again.
        self._driver = Driver()
        self._pointer = ctypes.c_uint64()
        self._driver.call("cuMemAlloc_v2", ctypes.byref(self._pointer), ctypes.c_size_t(NODE_BYTES))

    def release(self) -> None:
        self._driver.call("cuMemFree_v2", self._pointer)
