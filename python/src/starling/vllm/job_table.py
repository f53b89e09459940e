"""The node's pending save and load jobs, and the references that they hold to vLLM's pages.

If the node stops responding, the session is aborted and requests recompute their prompts:

- The blocks of a save are released at once. The node checks for an abort after copying and then
  discards the copy.
- The blocks of a load stay referenced until the node closes the connection, because a frozen node
  may resume writing. The request is restarted in other blocks.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from starling.connector.client import Message, Session
from starling.connector.jobs import MAX_JOBS, JobTimer
from starling.connector.state import Adapter, EngineState

from .free_queue import Place
from .groups import BlockRun

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_utils import KVCacheBlock


@dataclass(slots=True)
class NodeSequence:
    """What a job needs to know about a request. It can outlive the request and its tokens."""

    session: Session
    # The node's ID for the request.
    id: int
    # The state report from which the node derived the request's block hashes.
    serial: int
    adapter: Adapter | None
    # Whether the adapter's files have ever differed from the reported ones.
    has_modified_adapter: bool = False

    def send(self, kind: str) -> None:
        self.session.send({"type": kind, "sequence": self.id})


@dataclass(slots=True)
class Job:
    sequence: NodeSequence
    # The caller references these before it submits the job.
    pages: list[KVCacheBlock]
    num_tokens: int
    # The request that waits for this load. None for a save.
    waiting_request: str | None = None
    # For a write-back, the number of pages that it has taken from the free queue, and from where.
    num_evicted_pages: int = 0
    queue_place: Place | None = None


class JobTable:
    """`release` ends a job's references. The totals spare each admission a pass over all jobs."""

    def __init__(
        self,
        engine_state: EngineState,
        timeout_seconds: float,
        clock: Callable[[], float],
        release: Callable[[Job], None],
    ) -> None:
        self.pending: dict[int, Job] = {}
        self.num_loading_pages = 0
        self.num_evicting_pages = 0
        self._num_pages = 0
        self._timers: dict[int, JobTimer] = {}
        self._abandoned_loads: list[tuple[Job, JobTimer]] = []
        self._ids = itertools.count()
        self._engine_state = engine_state
        self._timeout_seconds = timeout_seconds
        self._clock = clock
        self._release = release

    @property
    def will_release(self) -> bool:
        """Whether a later step will release blocks. A frozen node must not keep the engine busy."""
        abandoned = self._abandoned_loads
        return bool(self.pending) or any(job.sequence.session.closed for job, _ in abandoned)

    @property
    def is_full(self) -> bool:
        return len(self.pending) >= MAX_JOBS

    def can_submit(self, sequence: NodeSequence) -> bool:
        return (
            sequence.session.is_active
            and not self.is_full
            and not sequence.has_modified_adapter
            and self._engine_state.is_current(sequence.serial, sequence.adapter)
        )

    def submit(self, job: Job, message: Message, runs: Sequence[BlockRun], step: int) -> None:
        """The node accesses `runs` once the GPUs have finished the step numbered `step`."""
        job_id = next(self._ids)
        session = job.sequence.session
        self.pending[job_id] = job
        self._count(job, 1)
        self._timers[job_id] = JobTimer(
            session, self._timeout_seconds, self._num_pages, self._clock()
        )

        message.update(job=job_id, sequence=job.sequence.id, num_tokens=job.num_tokens, step=step)
        message["blocks"] = [
            (run.group, run.start, [page.block_id for each in run.tables for page in each], count)
            for run in runs
            if (count := len(run.tables[0]))
        ]
        session.send(message)

    def complete(self, job_id: int) -> Job | None:
        """Returns None if the job was abandoned."""
        if job_id not in self.pending:
            return None
        job = self._remove(job_id)
        self._release(job)
        return job

    def complete_early(
        self, session: Session, is_selected: Callable[[Job, Message], bool]
    ) -> list[Job]:
        """Completes some of the finished jobs, and leaves all other replies in their order."""
        completed, others = [], []
        while session.replies:
            reply = session.replies.popleft()
            job = self.pending.get(reply["job"]) if reply["type"] == "done" else None
            if job and is_selected(job, reply):
                self.complete(reply["job"])
                completed.append(job)
            else:
                others.append(reply)
        session.replies.extendleft(reversed(others))
        return completed

    def keep_alive(self, job_id: int) -> None:
        if timer := self._timers.get(job_id):
            timer.keep_alive(self._clock())

    def abandon_failed(self) -> list[str]:
        """Gives up the jobs of an ended or frozen session. Returns the requests that waited."""
        now = self._clock()
        waiting = []
        failed = [each for each in self._timers.items() if each[1].check_abandoned(now)]
        for job_id, timer in failed:
            job = self._remove(job_id)
            if job.waiting_request is None:
                self._release(job)
            else:
                waiting.append(job.waiting_request)
                self._abandoned_loads.append((job, timer))

        remaining = []
        for job, timer in self._abandoned_loads:
            if timer.may_still_write(now):
                remaining.append((job, timer))
            else:
                self._release(job)
        self._abandoned_loads = remaining
        return waiting

    def _remove(self, job_id: int) -> Job:
        job = self.pending.pop(job_id)
        del self._timers[job_id]
        self._count(job, -1)
        return job

    def _count(self, job: Job, sign: int) -> None:
        self._num_pages += sign * len(job.pages)
        if job.waiting_request is not None:
            self.num_loading_pages += sign * len(job.pages)
        elif job.num_evicted_pages:
            self.num_evicting_pages += sign * job.num_evicted_pages
