"""Framing on the node's Unix socket. `actors/engines/python/src/wire.rs` specifies the protocol."""

import asyncio
import contextlib
import os
import socket
import struct
from collections import deque
from pathlib import Path, PurePath

from msgspec import msgpack

from starling import _pydantic
from starling._exceptions import unpack
from starling._types import CallError

VERSION = 4
MAX_PAYLOAD = 8 << 20
MESSAGE, END, ERROR = range(3)

_READ_BYTES = 1 << 16
_HEADER = struct.Struct(">BI")
_PEER_CREDENTIALS = struct.Struct("iII")

_END_FRAME = _HEADER.pack(END, 0)

StrPath = str | os.PathLike[str]


def default_socket() -> StrPath:
    data_home = os.environ.get("XDG_DATA_HOME") or os.path.expanduser("~/.local/share")
    data_dir = os.environ.get("STARLING_DATA_DIR") or Path(data_home, "starling")
    return os.environ.get("STARLING_PYTHON_SOCKET") or Path(data_dir, "python.sock")


def _to_plain(value: object) -> object:
    """msgspec calls this for a class that it does not know."""
    if _pydantic.is_model(type(value)):
        return _pydantic.dump(value, _to_plain)
    if hasattr(value, "_starling_extension"):
        return value._starling_extension()
    if isinstance(value, PurePath):
        return str(value)
    if isinstance(value, deque):
        return list(value)
    if type(value).__module__.partition(".")[0] in ("pydantic", "pydantic_core"):
        return _pydantic.dump_scalar(value)
    raise TypeError(f"cannot encode an object of type {type(value).__name__}")


def encode(value: object) -> bytes:
    payload = msgpack.encode(value, enc_hook=_to_plain)
    if len(payload) > MAX_PAYLOAD:
        raise ValueError(f"message of {len(payload)} bytes exceeds the limit of {MAX_PAYLOAD}")
    return payload


class Disconnected(CallError):
    """The socket closed without a response."""


class Connection:
    """A framed, non-blocking socket. It reads only on demand, so backpressure reaches the sender.

    A socket that receives descriptors must not be `buffered`, because reading ahead loses them.
    """

    def __init__(self, sock: socket.socket, *, buffered: bool = False) -> None:
        self.socket = sock
        self._buffered = buffered
        self._buffer = bytearray()
        self._loop = asyncio.get_running_loop()

    @classmethod
    def open(cls, path: StrPath, *, buffered: bool = False) -> "Connection":
        try:
            sock = socket.socket(socket.AF_UNIX)
        except OSError as error:
            raise CallError("Unavailable", f"cannot create a socket: {error}") from None
        sock.setblocking(False)
        connection = cls(sock, buffered=buffered)
        try:
            # A non-blocking Unix socket connects or fails at once.
            sock.connect(os.fspath(path))
            peer = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
            if _PEER_CREDENTIALS.unpack(peer)[1] != os.geteuid():
                raise PermissionError("the node runs as another user")
        except BlockingIOError:
            sock.close()
            message = f"the listen backlog of the node at {path} is full; make fewer calls at once"
            raise CallError("Overloaded", message) from None
        except OSError as error:
            sock.close()
            remedy = "run `starling up` as this user, or set STARLING_PYTHON_SOCKET"
            raise CallError("Unavailable", f"no node at {path} ({error}); {remedy}") from None
        return connection

    def close(self) -> None:
        self.shutdown()
        self.socket.close()

    def shutdown(self) -> None:
        """Ends the stream for both sides, even if a forked process holds the descriptor."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)

    async def send(self, kind: int, payload: bytes = b"") -> bool:
        """Returns False if the connection is closed. `receive` then reports the reason."""
        return await self._write(_frame(kind, payload))

    async def send_hello(self, *messages: object) -> None:
        frames = (_frame(MESSAGE, encode(message)) for message in (VERSION, *messages))
        await self._write(b"".join(frames))

    def is_at_end(self) -> bool:
        """Returns whether the next frame has arrived and is `END`."""
        return self._buffer == _END_FRAME

    async def receive(self) -> bytes:
        """Returns the payload, which is empty for `END`. Raises `CallError` on `ERROR` or EOF."""
        kind, length = _HEADER.unpack(await self._read(_HEADER.size))
        payload = await self._read(length)
        if kind == ERROR:
            error = msgpack.decode(payload)
            raise unpack(error["kind"], error["message"], error.get("param"))
        return payload

    async def accept(self, *, buffered: bool) -> "Connection | None":
        """Returns the socket of the next call, or None once the registration has ended."""
        while True:
            await self.wait_readable()
            try:
                data, fds, _, _ = socket.recv_fds(self.socket, 1, 1)
            except BlockingIOError:
                continue
            except ConnectionError:
                return None
            if not data:
                return None
            # At the open file limit, the kernel closes the descriptor, which fails the call.
            if fds:
                sock = socket.socket(fileno=fds[0])
                sock.setblocking(False)
                sock.set_inheritable(False)
                return Connection(sock, buffered=buffered)

    async def wait_readable(self) -> None:
        readable = asyncio.Event()
        self._loop.add_reader(self.socket.fileno(), readable.set)
        try:
            await readable.wait()
        finally:
            self._loop.remove_reader(self.socket.fileno())

    async def _write(self, data: bytes) -> bool:
        try:
            await self._loop.sock_sendall(self.socket, data)
        except OSError:
            return False
        return True

    async def _read(self, length: int) -> bytes:
        while (missing := length - len(self._buffer)) > 0:
            size = max(missing, _READ_BYTES) if self._buffered else missing
            try:
                chunk = await self._loop.sock_recv(self.socket, size)
            except ConnectionError:
                chunk = b""
            if not chunk:
                raise Disconnected("Unavailable", "the node closed the connection")
            self._buffer += chunk

        data = bytes(self._buffer[:length])
        del self._buffer[:length]
        return data


def _frame(kind: int, payload: bytes) -> bytes:
    return _HEADER.pack(kind, len(payload)) + payload
