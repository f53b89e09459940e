"""Unix socket client for the local node. Messages are JSON objects, one per line.

The protocol is specified in `kv/connector/src/session/messages.rs`.
"""

import contextlib
import json
import logging
import os
import secrets
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

PROTOCOL_VERSION = 9
RECONNECT_INTERVAL_SECONDS = 0.25
REJECTED_RETRY_SECONDS = 5.0
POLL_INTERVAL_SECONDS = 0.001
MAX_UNSENT_BYTES = 16 << 20
# Lets the node tell a reconnect from a restart, after which it repeats its self-check.
PROCESS_ID = secrets.token_hex(16)

# vLLM configures a handler only for loggers under its own name. SGLang's is on the root.
logger = logging.getLogger("vllm.starling")

Message = dict[str, Any]


# `json.dumps` would build an encoder for each message.
_encoder = json.JSONEncoder(separators=(",", ":"), check_circular=False)


def encode(message: Message) -> bytes:
    return _encoder.encode(message).encode() + b"\n"


class Session:
    """One connection to the node. No method raises, and only `wait_until` blocks."""

    def __init__(self, connection: socket.socket) -> None:
        # The node repeats this ID in its requests. Other clients of the engine cannot know it.
        self.id = secrets.token_hex(16)
        self.replies: deque[Message] = deque()
        # Set after `abort`: the node discards every save that it has not finished copying.
        self.aborted = False
        # Set after the node has closed the connection: it no longer accesses the KV cache.
        self.closed = False
        self.has_sent_hello = False
        # The serial of the last state report that the node has applied.
        self.acknowledged = 0
        self._socket = connection
        self._unsent = bytearray()
        self._is_corked = False
        self._lock = threading.Lock()

    @property
    def is_active(self) -> bool:
        return not (self.aborted or self.closed)

    @property
    def is_corked(self) -> bool:
        return self._is_corked and self.is_active

    def send(self, message: Message) -> None:
        if self.is_active:
            self._unsent += encode(message)
            if not self._is_corked:
                self.flush()

    def cork(self) -> None:
        """Collects messages until `uncork`, so that they cost one system call."""
        self._is_corked = True

    def uncork(self) -> None:
        self._is_corked = False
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

    def wait_until(self, condition: Callable[[], bool], timeout_seconds: float) -> None:
        """Returns when `condition` holds or the session has ended. A timeout aborts the session."""
        deadline = time.monotonic() + timeout_seconds
        while self.is_active and not condition():
            if time.monotonic() > deadline:
                logger.warning("Starling: the node timed out; serving without it until it responds")
                self.abort()
            self.flush()
            time.sleep(POLL_INTERVAL_SECONDS)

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
        # Called on the client's thread when the node asks for a flush.
        self.wake_engine: Callable[[], None] = lambda: None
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

    def announce(self, report: Message, timeout_seconds: float) -> None:
        """Sends a state report, and waits until the node has applied it."""
        # The node keeps serving between two sessions.
        deadline = time.monotonic() + 4 * RECONNECT_INTERVAL_SECONDS
        while self.session and not self.session.is_active and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_SECONDS)

        if (session := self.session) is not None:
            session.wait_until(lambda: session.has_sent_hello, timeout_seconds)
            session.send({"type": "state", **report})
            session.wait_until(lambda: session.acknowledged >= report["serial"], timeout_seconds)

    def _run(self) -> None:
        delay = 0.0
        while not self._stopped.wait(delay):
            delay = RECONNECT_INTERVAL_SECONDS
            retry_at = time.monotonic() + REJECTED_RETRY_SECONDS
            try:
                is_rejected = self._run_session()
            except (OSError, ValueError) as error:
                # The node creates the socket only after the engine has started.
                level = logging.INFO if isinstance(error, FileNotFoundError) else logging.WARNING
                self._log_once(level, f"waiting for the node at {self._path}: {error}")
                continue
            if is_rejected:
                delay = max(delay, retry_at - time.monotonic())

    def _run_session(self) -> bool:
        """Reads replies until the node disconnects. Returns whether it rejected the KV cache."""
        is_rejected = False
        connection = socket.socket(socket.AF_UNIX)
        with contextlib.closing(Session(connection)) as session:
            connection.connect(self._path)
            credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
            _, uid, _ = struct.unpack("iII", credentials)
            if uid != os.geteuid():
                raise PermissionError(f"it runs as user {uid}; run both as the same user")
            self.session = session
            socket.send_fds(connection, [bytes([PROTOCOL_VERSION])], self._fds)
            connection.sendall(
                encode({"session": session.id, "process_id": PROCESS_ID, **self._hello()})
            )
            session.has_sent_hello = True

            with connection.makefile("rb") as lines:
                for message in map(json.loads, lines):
                    if message["type"] == "rejected":
                        is_rejected = True
                        text = f"the node rejected this engine: {message['reason']}"
                        self._log_once(logging.WARNING, text)
                    elif message["type"] == "acknowledged":
                        session.acknowledged = max(session.acknowledged, message["serial"])
                    elif message["type"] == "registered":
                        logger.info("Starling: registered the KV cache at %s", self._path)
                        self._last_logged = ""
                    else:
                        session.replies.append(message)
                        if message["type"] == "flush":
                            self.wake_engine()
        return is_rejected

    def _log_once(self, level: int, text: str) -> None:
        if text != self._last_logged:
            logger.log(level, "Starling: %s", text)
        self._last_logged = text
