"""What timed engines share: the GPU's clock, its PCIe link and the contents of its cache."""

import heapq
import itertools
import os
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from routers.timed_vllm.spec import Counters, EngineSpec
from starling.connector import client


class Event:
    """Has the methods of a CUDA event."""

    def __init__(self, ends_at: float) -> None:
        self.ends_at = ends_at

    def query(self) -> bool:
        return time.monotonic() >= self.ends_at

    def synchronize(self) -> None:
        time.sleep(max(self.ends_at - time.monotonic(), 0))


class Device:
    """Runs one step at a time."""

    def __init__(self) -> None:
        self.spec = EngineSpec.from_environment()
        shape = len(Counters._fields)
        self.counters = np.asarray(np.memmap(self.spec.counters_path, float, "w+", shape=shape))
        self.free_at = 0.0

    def start_step(self, sequences_ms: float) -> Event:
        self.free_at = max(self.free_at, time.monotonic())
        if not os.path.exists(self.spec.fast_forward_path):
            self.free_at += (self.spec.timing.step_ms + sequences_ms) / 1e3
        return Event(self.free_at)


def compute_checksums(tokens: Sequence[int]) -> np.ndarray:
    """Returns, for each position, a checksum of the tokens up to it."""
    return np.cumsum((np.array(tokens) + 1) * np.arange(1, len(tokens) + 1) ** 2)


class Pcie:
    """Each direction carries one copy at a time."""

    def __init__(self) -> None:
        self.block_seconds = EngineSpec.from_environment().timing.copy_block_ms / 1e3
        self.free_at = {True: 0.0, False: 0.0}

    def start_copy(self, num_blocks: int, is_store: bool) -> Event:
        starts_at = max(self.free_at[is_store], time.monotonic())
        self.free_at[is_store] = starts_at + num_blocks * self.block_seconds
        return Event(self.free_at[is_store])


class DelayedJobs:
    """Holds each job back for the time of its copy, because the node's own copy takes almost none.

    A save is charged in full, also for the blocks that the node already has and skips.
    """

    def __init__(self, send: Callable[[client.Session, client.Message], None]) -> None:
        self.send = send
        self.pcie = Pcie()
        self.queue: list[tuple[float, int, client.Session, client.Message]] = []
        self.numbers = itertools.count()
        # A sequence's messages stay in order.
        self.last_due: dict[Any, float] = {}
        self.changed = threading.Condition()
        threading.Thread(target=self.run, daemon=True).start()

    def submit(self, session: client.Session, message: client.Message) -> None:
        with self.changed:
            due = self.last_due.pop(message.get("sequence"), 0)
            if "blocks" in message:
                num_pages = sum(len(page_ids) for _, _, page_ids, *_ in message["blocks"])
                due = max(due, self.pcie.start_copy(num_pages, message["type"] != "load").ends_at)
                self.last_due[message["sequence"]] = due

            if due:
                heapq.heappush(self.queue, (due, next(self.numbers), session, message))
                self.changed.notify()
            else:
                # Waking the thread would charge the connector CPU time that it does not use.
                self.send(session, message)

    def run(self) -> None:
        with self.changed:
            while True:
                while self.queue and self.queue[0][0] <= time.monotonic():
                    self.send(*heapq.heappop(self.queue)[2:])
                self.changed.wait(self.queue[0][0] - time.monotonic() if self.queue else None)


def delay_starling_jobs() -> None:
    """Call in the scheduler's process, before the connector sends its first job."""
    jobs = DelayedJobs(client.Session.send)
    flush = client.Session.flush

    def flush_exclusively(session: client.Session) -> None:
        with jobs.changed:
            flush(session)

    client.Session.send = lambda session, message: jobs.submit(session, message)
    client.Session.flush = flush_exclusively
