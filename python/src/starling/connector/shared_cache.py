"""Shares a KV cache that is mapped with CUDA's virtual memory management with the node.

Such memory is exported as one file descriptor per chunk, and stays allocated while the node maps
it. The protocol is specified in `kv/cuda/src/virtual_memory.rs`.
"""

import contextlib
import ctypes
import os
import socket
import struct
import threading
from collections.abc import Iterable

from .client import logger
from .cuda_ipc import Driver

_CHUNK = b"c"
_MAP = b"m"
_UNMAP = b"u"
# The node needs three driver calls for each chunk.
REPLY_TIMEOUT_SECONDS = 10.0
_POSIX_FILE_DESCRIPTOR = 1


class SharedCache:
    """Serves one node at a time from a background thread."""

    def __init__(self, path: str, ranges: Iterable[tuple[int, int]]) -> None:
        """Listens at `path`, and shares the chunks that hold `ranges` of address and size.

        Raises:
            RuntimeError: The memory cannot be exported, or the socket cannot be created.
        """
        ranges = sorted(ranges)
        self._driver = Driver()
        self._device = self._driver.device_of(ctypes.c_uint64(ranges[0][0]))
        with self._driver.primary_context(self._device):
            # The size of each chunk, by address.
            self._chunks = dict(self._find_chunk(*each) for each in ranges)
            os.close(self._export(ranges[0][0]))

        self._path = path
        self._node: socket.socket | None = None
        self._is_withdrawn = False
        self._lock = threading.Lock()
        self._listener = _listen(path)
        threading.Thread(target=self._accept, name="starling-cache", daemon=True).start()

    def describe(self) -> dict[str, object]:
        """Returns the JSON form of `starling_kv_transport::VirtualAllocation`."""
        return {
            "device_uuid": self._driver.uuid_of(self._device),
            "socket": self._path,
            "chunk_sizes": list(self._chunks.values()),
        }

    def offset_of(self, address: int) -> int:
        """Returns where the node has `address`. It maps the chunks back to back."""
        return sum(min(size, max(address - start, 0)) for start, size in self._chunks.items())

    def withdraw(self) -> None:
        """Returns once the node has unmapped the memory, so that the engine can free it."""
        self._set_withdrawn(True)

    def restore(self) -> None:
        """Returns once the node has mapped the memory that is at the same addresses now."""
        self._set_withdrawn(False)

    def _set_withdrawn(self, is_withdrawn: bool) -> None:
        with self._lock:
            if self._is_withdrawn != is_withdrawn:
                self._is_withdrawn = is_withdrawn
                self._update_node()

    def _accept(self) -> None:
        while True:
            node, _ = self._listener.accept()
            credentials = node.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
            if struct.unpack("iII", credentials)[1] != os.geteuid():
                node.close()
                continue

            node.settimeout(REPLY_TIMEOUT_SECONDS)
            with self._lock:
                self._disconnect()
                self._node = node
                self._update_node()

    def _update_node(self) -> None:
        if self._node is None:
            return

        request = _UNMAP if self._is_withdrawn else _MAP
        try:
            if request == _MAP:
                self._send_chunks(self._node)
            self._node.sendall(request, socket.MSG_NOSIGNAL)
            if self._node.recv(1) != request:
                self._disconnect()
        except ConnectionError:
            self._disconnect()
        except (OSError, RuntimeError) as error:
            # A node starts no copy after the end of this connection.
            logger.warning("Starling: failed to share the KV cache with the node: %s", error)
            self._disconnect()

    def _disconnect(self) -> None:
        if self._node is not None:
            self._node.close()
            self._node = None

    def _send_chunks(self, node: socket.socket) -> None:
        with self._driver.primary_context(self._device):
            for address, size in self._chunks.items():
                if self._find_chunk(address, size) != (address, size):
                    raise RuntimeError("the engine has changed the chunks of its KV cache")

                fd = self._export(address)
                try:
                    socket.send_fds(node, [_CHUNK], [fd])
                finally:
                    # An open descriptor would keep the chunk allocated.
                    os.close(fd)

    def _find_chunk(self, address: int, size: int) -> tuple[int, int]:
        start, length = self._driver.address_range(address)
        if address + size > start + length:
            raise RuntimeError("a layer of the KV cache spans several chunks of GPU memory")
        return start, length

    def _export(self, address: int) -> int:
        handle = ctypes.c_uint64()
        fd = ctypes.c_int()
        call = self._driver.call
        call("cuMemRetainAllocationHandle", ctypes.byref(handle), ctypes.c_void_p(address))
        try:
            arguments = (handle, _POSIX_FILE_DESCRIPTOR, ctypes.c_uint64(0))
            call("cuMemExportToShareableHandle", ctypes.byref(fd), *arguments)
        finally:
            call("cuMemRelease", handle)
        return fd.value


def _listen(path: str) -> socket.socket:
    """Replaces the socket of an earlier engine."""
    listener = socket.socket(socket.AF_UNIX)
    try:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        listener.bind(path)
        listener.listen()
    except OSError as error:
        listener.close()
        raise RuntimeError(
            f"cannot create {path} ({error}); give --kv-connector-socket a short path in a "
            "directory that the engine can write to"
        ) from error
    return listener
