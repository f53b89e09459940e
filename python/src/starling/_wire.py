"""Framing on the node's Unix socket. `src/engines/python/wire.rs` specifies the protocol."""

import asyncio
import contextlib
import os
import socket
import struct
from pathlib import Path

from msgspec import msgpack

from starling._types import CallError

VERSION = 1
MAX_PAYLOAD = 8 << 20
MESSAGE, END, ERROR = range(3)

_HEADER = struct.Struct(">BI")
_PEER_CREDENTIALS = struct.Struct("iII")

StrPath = str | os.PathLike[str]


def default_socket() -> StrPath:
    data_home = os.environ.get("XDG_DATA_HOME") or os.path.expanduser("~/.local/share")
    data_dir = os.environ.get("STARLING_DATA_DIR") or Path(data_home, "starling")
    return os.environ.get("STARLING_PYTHON_SOCKET") or Path(data_dir, "python.sock")


def encode(value: object) -> bytes:
    payload = msgpack.encode(value)
    if len(payload) > MAX_PAYLOAD:
        raise ValueError(f"message of {len(payload)} bytes exceeds the limit of {MAX_PAYLOAD}")
    return payload


class Connection:
    """A framed socket without buffers of its own, so that backpressure reaches the caller."""

    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        sock.set_inheritable(False)
        self._socket = sock
        self._loop = asyncio.get_running_loop()

    @classmethod
    def open(cls, path: StrPath) -> "Connection":
        try:
            sock = socket.socket(socket.AF_UNIX)
        except OSError as error:
            raise CallError("Unavailable", f"cannot create a socket: {error}") from None
        connection = cls(sock)
        try:
            # A non-blocking Unix socket connects or fails at once.
            sock.connect(os.fspath(path))
            peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
            if _PEER_CREDENTIALS.unpack(peer)[1] != os.geteuid():
                raise PermissionError("the node runs as another user")
        except OSError as error:
            sock.close()
            remedy = "run `starling up` as this user, or set STARLING_PYTHON_SOCKET"
            raise CallError("Unavailable", f"no node at {path} ({error}); {remedy}") from None
        return connection

    def close(self) -> None:
        self.shutdown()
        self._socket.close()

    def shutdown(self) -> None:
        """Ends the stream for both sides, even if a forked process holds the descriptor."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    async def send(self, kind: int, payload: bytes = b"") -> bool:
        """Returns False if the connection is closed. `receive` then reports the reason."""
        try:
            await self._loop.sock_sendall(self._socket, _HEADER.pack(kind, len(payload)) + payload)
        except OSError:
            return False
        return True

    async def send_hello(self, *messages: object) -> None:
        for message in (VERSION, *messages):
            await self.send(MESSAGE, encode(message))

    async def receive(self) -> bytes:
        """Returns the payload, which is empty for `END`. Raises `CallError` on `ERROR` or EOF."""
        kind, length = _HEADER.unpack(await self._read(_HEADER.size))
        payload = await self._read(length)
        if kind == ERROR:
            error = msgpack.decode(payload)
            raise CallError(error["kind"], error["message"])
        return payload

    async def accept(self) -> "Connection | None":
        """Returns the socket of the next call, or None once the registration has ended."""
        while True:
            await self.wait_readable()
            try:
                data, fds, _, _ = socket.recv_fds(self._socket, 1, 1)
            except BlockingIOError:
                continue
            except ConnectionError:
                return None
            if not data:
                return None
            # At the open file limit, the kernel closes the descriptor, which fails the call.
            if fds:
                return Connection(socket.socket(fileno=fds[0]))

    async def wait_readable(self) -> None:
        readable = asyncio.Event()
        self._loop.add_reader(self._socket.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(self._socket.fileno())

    async def _read(self, length: int) -> bytes:
        data = bytearray()
        while len(data) < length:
            try:
                chunk = await self._loop.sock_recv(self._socket, length - len(data))
            except ConnectionError:
                chunk = b""
            if not chunk:
                raise CallError("Unavailable", "the node closed the connection")
            data += chunk
        return bytes(data)
