"""Relays the connector's socket, so that the seed decides between which steps the node copies.

A real node copies at any time between a job's submission and its reply. The extremes reveal the
most: before the step in flight has written its pages, or many steps later.
"""

import contextlib
import json
import os
import random
import select
import socket
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .history import History

REPLY_TIMEOUT_S = 60
MAX_RANKS = 64
FIRST_SELF_CHECK_SEQUENCE = 1 << 62
# The share of finished jobs with which a flush or a discard arrives.
MOVE_RATE = 0.1
JOB_KINDS = {"load": "loads", "save": "saves", "flush": "flushes", "write_back": "write-backs"}


class _Peer:
    """One end of the relay, which exchanges lines of JSON."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.is_closed = False
        self._buffer = b""

    def receive(self, timeout: float = 0) -> list[bytes]:
        try:
            self.socket.settimeout(timeout)
            data = self.socket.recv(1 << 20)
        except BlockingIOError:
            return []
        except ConnectionError:
            data = b""

        self.is_closed = not data
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        return lines

    def send(self, line: bytes) -> None:
        self.socket.settimeout(REPLY_TIMEOUT_S)
        with contextlib.suppress(ConnectionError):
            self.socket.sendall(line + b"\n")


@dataclass
class _HeldMessage:
    due_step: int
    line: bytes


class Relay:
    def __init__(
        self,
        node_path: Path,
        rng: random.Random,
        max_delay: int,
        history: History,
        check_save: Callable[[Any], None],
    ) -> None:
        self.path = node_path.with_suffix(".relay")
        self.is_registered = False
        # While set, the node looks frozen. It thaws some steps after the connector has given up.
        self.is_stalled = False
        # The node's IDs of the sequences that a direct transfer has filled.
        self.direct_loads: set[int] = set()
        self._node_path = node_path
        self._rng = rng
        self._max_delay = max_delay
        self._history = history
        self._check_save = check_save
        self._step = 0
        self._engine: _Peer | None = None
        self._node: _Peer | None = None
        self._held: deque[_HeldMessage] = deque()
        self._jobs: dict[int, Any] = {}
        # Jobs that wait for the other worker, which must step meanwhile.
        self._pending: set[int] = set()
        self._idle: list[int] = []
        # The sequences whose flush the node has requested. Loads may wait for those.
        self._flushing: set[int] = set()

        self.path.unlink(missing_ok=True)
        self._listener = socket.create_server(str(self.path), family=socket.AF_UNIX)

    @property
    def is_holding(self) -> bool:
        return bool(self._held) and not self.is_stalled

    @property
    def _is_copying(self) -> bool:
        return bool(self._jobs.keys() - self._pending) and not self._flushing

    def advance(self) -> None:
        """Passes on the messages that are due in this step, and waits until their jobs are done."""
        self._step += 1
        if self._engine is None or self._node is None:
            return self._connect()

        for line in self._engine.receive():
            delay = self._rng.randint(0, self._max_delay) if self.is_registered else 0
            self._held.append(_HeldMessage(self._step + delay, line))
        if self._engine.is_closed and self.is_stalled:
            self._thaw()

        while self.is_holding and self._held[0].due_step <= self._step:
            self._send_to_node(self._held.popleft().line, self._node)
        self._pass_replies(self._node, self._engine)

        if self._node.is_closed or (self._engine.is_closed and not self._held):
            self.disconnect()

    def disconnect(self) -> None:
        self._history.add("disconnect")
        for peer in filter(None, [self._node, self._engine]):
            peer.socket.close()
        self._engine = self._node = None
        self.is_registered = self.is_stalled = False
        self._held.clear()
        self._jobs.clear()
        self._pending.clear()
        self._idle.clear()
        self._flushing.clear()

    def close(self) -> None:
        self.disconnect()
        self._listener.close()

    def _connect(self) -> None:
        if not select.select([self._listener], [], [], 0)[0]:
            return
        node = socket.socket(socket.AF_UNIX)
        if node.connect_ex(str(self._node_path)):
            return node.close()

        engine, _ = self._listener.accept()
        version, fds, _, _ = socket.recv_fds(engine, 1, MAX_RANKS)
        with contextlib.suppress(ConnectionError):
            socket.send_fds(node, [version], fds)
        for fd in fds:
            os.close(fd)
        self._engine, self._node = _Peer(engine), _Peer(node)

    def _thaw(self) -> None:
        self._history.counts["timeouts"] += 1
        self.is_stalled = False
        for message in self._held:
            message.due_step = self._step + self._rng.randint(1, 30)

    def _send_to_node(self, line: bytes, node: _Peer) -> None:
        message = json.loads(line)
        # The node would notice that the connector has given up, and discard the copy.
        if self._engine and self._engine.is_closed and message.get("type") == "save":
            return
        if "job" in message:
            self._jobs[message["job"]] = message
        if "type" in message:
            self._history.add(f"to node {line.decode()}")
        if message.get("type") == "save":
            self._check_save(message)
        if message.get("type") == "idle" and message["sequence"] < FIRST_SELF_CHECK_SEQUENCE:
            self._idle.append(message["sequence"])
        if "save" in message or message.get("type") == "finish":
            self._flushing.discard(message["sequence"])
        node.send(line)

    def _pass_replies(self, node: _Peer, engine: _Peer) -> None:
        while True:
            for line in node.receive(REPLY_TIMEOUT_S if self._is_copying else 0):
                reply = json.loads(line)
                if reply["type"] == "done" and self._idle and self._rng.random() < MOVE_RATE:
                    self._imitate_move(engine, self._jobs[reply["job"]]["sequence"])
                self._record_reply(reply)
                engine.send(line)
            if node.is_closed or not self._is_copying:
                return

    def _imitate_move(self, engine: _Peer, active: int) -> None:
        """Routers rarely move these short sessions. The sequence may have ended, as in a race."""
        kind = self._rng.choice(["flush", "discard"])
        message = {"type": kind, "sequence": self._rng.choice([active, *self._idle[-3:]])}

        self._history.add(f"as if from node {message}")
        self._history.counts["discards"] += kind == "discard"
        engine.send(json.dumps(message).encode())

    def _record_reply(self, reply: Any) -> None:
        assert reply["type"] != "rejected", f"the node rejected the engine: {reply['reason']}"
        self._history.add(f"from node {reply}")
        self.is_registered = True
        if reply["type"] == "flush":
            self._flushing.add(reply["sequence"])
            self._history.counts["requested flushes"] += 1
        elif reply["type"] == "pending":
            self._pending.add(reply["job"])
        elif job := self._jobs.pop(reply.get("job"), None):
            has_failed = job["type"] == "load" and reply["num_tokens"] != job["num_tokens"]
            kind = JOB_KINDS[job.get("save", job["type"])]
            self._history.counts["failed loads" if has_failed else kind] += 1
            if job["type"] == "load" and job["job"] in self._pending and not has_failed:
                self.direct_loads.add(job["sequence"])
