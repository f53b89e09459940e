"""Exchanges save and load jobs with the node. Only the first rank of an engine does."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Literal

import msgspec

from starling.connector.client import NodeClient, Session
from starling.connector.jobs import MAX_JOBS, JobTimer
from starling.connector.state import EngineState


class RequestParams(msgspec.Struct):
    """The node's `RequestParams`."""

    session: str
    serial: int
    sequence: int
    num_tokens: int
    num_prompt_tokens: int | None = None


@dataclass
class Sequence:
    params: RequestParams
    has_adapter: bool
    num_saved_pages: int = 0
    # After a skipped save, the node lacks the output tokens from which it hashes later pages.
    has_gap: bool = False


@dataclass
class Job:
    kind: Literal["save", "load"]
    sequence: Sequence
    # The position of `page_ids[0]` in the sequence.
    first_page: int
    page_ids: list[int]
    output_tokens: list[int] = field(default_factory=list)
    # Set once SGLang may reuse the pages. False if the job has failed.
    result: Future[bool] = field(default_factory=Future)

    @property
    def end_page(self) -> int:
        return self.first_page + len(self.page_ids)


class JobTracker:
    def __init__(
        self,
        client: NodeClient,
        state: EngineState,
        page_size: int,
        timeout_seconds: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._client = client
        self._state = state
        self._page_size = page_size
        self._timeout_seconds = timeout_seconds
        self._clock = clock
        self._jobs: dict[int, tuple[Job, JobTimer]] = {}
        self._job_ids = itertools.count()

    @property
    def is_connected(self) -> bool:
        return self._client.session is not None and self._client.session.is_active

    def submit(self, job: Job, step: int) -> None:
        """Sends the job, or fails it at once."""
        session = self._find_session(job.sequence)
        if session is None or not self._accepts(job.sequence):
            job.sequence.has_gap = True
            job.result.set_result(False)
            return

        job_id = next(self._job_ids)
        backlog = len(job.page_ids) + sum(len(each.page_ids) for each, _ in self._jobs.values())
        self._jobs[job_id] = job, JobTimer(session, self._timeout_seconds, backlog, self._clock())

        pages = enumerate(job.page_ids, job.first_page)
        session.send(
            {
                "type": job.kind,
                "job": job_id,
                "sequence": job.sequence.params.sequence,
                "num_tokens": job.end_page * self._page_size,
                "step": step,
                "blocks": [[0, index, [page_id]] for index, page_id in pages],
                "output_tokens": job.output_tokens,
            }
        )

    def finish(self, sequence: Sequence) -> None:
        if session := self._find_session(sequence):
            session.send({"type": "finish", "sequence": sequence.params.sequence})

    def poll(self) -> None:
        """Sets the results of the jobs that have ended."""
        now = self._clock()
        if (session := self._client.session) is not None:
            session.flush()
            self._read_replies(session, now)

        for job_id, (job, timer) in list(self._jobs.items()):
            if timer.check_abandoned(now) and not (
                job.kind == "load" and timer.may_still_write(now)
            ):
                del self._jobs[job_id]
                job.result.set_result(False)

    def abort(self) -> None:
        """Fails all jobs without waiting for the node, which is safe only if the engine exits."""
        if self._jobs and self._client.session is not None:
            self._client.session.abort()
        for job, _ in self._jobs.values():
            job.result.set_result(False)
        self._jobs.clear()

    def _accepts(self, sequence: Sequence) -> bool:
        """Returns whether the node's block hashes stand for what the sequence computes."""
        serial = sequence.params.serial
        return (
            not sequence.has_gap
            and len(self._jobs) < MAX_JOBS
            and self._state.is_current(serial, None)
            # A request does not know its adapter's name, so the load of any adapter counts.
            and not (sequence.has_adapter and serial < self._state.report["serial"])
        )

    def _read_replies(self, session: Session, now: float) -> None:
        while session.replies:
            reply = session.replies.popleft()
            if reply["job"] not in self._jobs:
                continue

            job, timer = self._jobs[reply["job"]]
            if reply["type"] == "done":
                del self._jobs[reply["job"]]
                is_loaded = reply["num_tokens"] == job.end_page * self._page_size
                job.result.set_result(job.kind == "save" or is_loaded)
            else:
                timer.keep_alive(now)

    def _find_session(self, sequence: Sequence) -> Session | None:
        """Any client of SGLang can send parameters, but only the node knows the session's ID."""
        session = self._client.session
        is_valid = session and session.is_active and session.id == sequence.params.session
        return session if is_valid else None
