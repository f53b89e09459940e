"""Reuses the sockets of finished calls, which saves a connection per call."""

import os
import socket
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

from starling._wire import Connection, StrPath

_MAX_IDLE_SOCKETS = 256
# In seconds. The node closes a socket that has been idle for 30.
_IDLE_TIMEOUT = 10.0


class Pool:
    """Holds plain sockets, so that every thread and event loop can use it."""

    def __init__(self) -> None:
        self._idle: dict[StrPath, deque[tuple[socket.socket, float]]] = {}

    @contextmanager
    def connection(self, path: StrPath) -> Iterator[Connection]:
        """Keeps the socket only if the block ends without an exception."""
        idle = self._idle.setdefault(path, deque())
        connection = _take_usable(idle) or Connection.open(path, buffered=True)
        try:
            yield connection
        except BaseException:
            connection.close()
            raise

        if len(idle) < _MAX_IDLE_SOCKETS:
            idle.append((connection.socket, time.monotonic()))
        else:
            connection.close()

    def clear(self) -> None:
        for idle in self._idle.values():
            while idle:
                idle.pop()[0].close()


def _take_usable(idle: deque[tuple[socket.socket, float]]) -> Connection | None:
    while True:
        try:
            sock, since = idle.pop()
        except IndexError:
            return None
        if time.monotonic() - since < _IDLE_TIMEOUT and _is_open(sock):
            return Connection(sock, buffered=True)
        sock.close()


def _is_open(sock: socket.socket) -> bool:
    try:
        sock.recv(1, socket.MSG_PEEK)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


POOL = Pool()
os.register_at_fork(after_in_child=POOL.clear)
