"""Unix socket client for the local node. Messages are JSON objects, one per line.

The protocol is specified in `actors/engines/remote/src/kv_connector/messages.rs`.
"""

import contextlib
import json
import logging
import os
import secrets
import socket
import struct
import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

PROTOCOL_VERSION = 4
RECONNECT_INTERVAL_SECONDS = 0.25
REJECTED_RETRY_SECONDS = 5.0
MAX_UNSENT_BYTES = 16 << 20

# vLLM configures a handler only for loggers under its own name.
logger = logging.getLogger("vllm.starling")

Message = dict[str, Any]


def encode(message: Message) -> bytes:
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"


class Session:
    """One connection to the node. No method blocks or raises."""

    def __init__(self, connection: socket.socket) -> None:
        # The node repeats this ID in its requests. Other clients of the engine cannot know it.
        self.id = secrets.token_hex(16)
        self.replies: deque[Message] = deque()
        # Set after `abort`: the node discards every save that it has not finished copying.
        self.aborted = False
        # Set after the node has closed the connection: it no longer accesses the KV cache.
        self.closed = False
        self._socket = connection
        self._unsent = bytearray()
        self._lock = threading.Lock()

    @property
    def is_active(self) -> bool:
        return not (self.aborted or self.closed)

    def send(self, message: Message) -> None:
        if self.is_active:
            self._unsent += encode(message)
            self.flush()

    def flush(self) -> None:
        """Sends as much buffered data as the socket accepts."""
        if not self._unsent:
            return
        try:
            with self._lock:
                sent = self._socket.send(self._unsent, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
            del self._unsent[:sent]
        except BlockingIOError:
            if len(self._unsent) > MAX_UNSENT_BYTES:
                self.abort()
        except OSError:
            self.abort()

    def abort(self) -> None:
        """Half-closes the connection. The node closes its half once its copies have ended."""
        with self._lock, contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
        self._unsent.clear()
        self.aborted = True

    def close(self) -> None:
        with self._lock:
            self._socket.close()
        self.closed = True


class NodeClient:
    """Keeps a session open from a background thread, because an idle engine calls no hooks."""

    def __init__(self, path: str, hello: Callable[[], Message], fds: Sequence[int]) -> None:
        self.session: Session | None = None
        self._path = path
        self._hello = hello
        self._fds = fds
        self._last_logged = ""
        self._stopped = threading.Event()
        threading.Thread(target=self._run, name="starling-connector", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()
        if self.session is not None:
            self.session.abort()

    def _run(self) -> None:
        delay = 0.0
        while not self._stopped.wait(delay):
            delay = RECONNECT_INTERVAL_SECONDS
            try:
                rejection = self._run_session()
            except (OSError, ValueError) as error:
                # The node creates the socket only after the engine has started.
                level = logging.INFO if isinstance(error, FileNotFoundError) else logging.WARNING
                self._log_once(level, f"waiting for the node at {self._path}: {error}")
                continue
            if rejection is not None:
                self._log_once(logging.WARNING, f"the node rejected this engine: {rejection}")
                delay = REJECTED_RETRY_SECONDS

    def _run_session(self) -> str | None:
        """Reads replies until the node disconnects. Returns its reason for a rejection, if any."""
        rejection = None
        connection = socket.socket(socket.AF_UNIX)
        with contextlib.closing(Session(connection)) as session:
            connection.connect(self._path)
            credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
            _, uid, _ = struct.unpack("iII", credentials)
            if uid != os.geteuid():
                raise PermissionError(f"it runs as user {uid}; run both as the same user")
            self.session = session
            socket.send_fds(connection, [bytes([PROTOCOL_VERSION])], self._fds)
            connection.sendall(encode({"session": session.id, **self._hello()}))
            with connection.makefile("rb") as lines:
                for message in map(json.loads, lines):
                    if message["type"] == "rejected":
                        rejection = str(message["reason"])
                    elif message["type"] == "registered":
                        logger.info("Starling: registered the KV cache at %s", self._path)
                        self._last_logged = ""
                    else:
                        session.replies.append(message)
        return rejection

    def _log_once(self, level: int, text: str) -> None:
        if text != self._last_logged:
            logger.log(level, "Starling: %s", text)
        self._last_logged = text
