"""Makes the device a write-back cache above the node's host memory, so that a block is held once.

The node evicts its copies of the device's blocks first. A finished request therefore stays *idle*
here, with its blocks in vLLM's free queue. They are *dirty* until they have been saved again, which
must happen before an allocation reaches them. A cursor therefore runs ahead of the allocations, and
writes back each sequence that it meets. Its pages then return to their place in the queue, so vLLM
evicts in the order in which it would alone. One admission can take more blocks than any reserve:
that request waits.

Only full-attention blocks are written back. A hybrid model's checkpoints are saved at once.
"""

from __future__ import annotations

import functools
import itertools
import math
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from starling.connector.client import POLL_INTERVAL_SECONDS, Session

from .free_queue import Place
from .groups import BlockRun, CacheGroup, list_pages
from .idle import IdleSequences
from .job_table import Job, JobTable, NodeSequence
from .steps import StepLog

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.request import Request

# One in this many of the device's blocks is kept ready for allocation. Routers assume the same.
RESERVE_FRACTION = 8
# Bounds the node's memory for sequences of few blocks. Older ones are written back early.
MAX_IDLE_SEQUENCES = 16_384
MAX_SLACK_SECONDS = 0.1


class WriteBackCache:
    """Decides when idle sequences are written back, and which admissions wait for that."""

    def __init__(
        self,
        pool: BlockPool,
        groups: Sequence[CacheGroup],
        jobs: JobTable,
        steps: StepLog,
        clock: Callable[[], float],
    ) -> None:
        self.slack = SchedulingSlack()
        self._pool = pool
        self._full = groups[0]
        self._windows = [group for group in groups if group.kind == "sliding_window"]
        self._jobs = jobs
        self._steps = steps
        self._clock = clock
        self._idle = IdleSequences(pool, self._full.block_size)
        self._reserve: int = pool.num_gpu_blocks // RESERVE_FRACTION
        # The session of all idle sequences.
        self._session: Session | None = None
        # Set once a request of this step waits for a write-back, so that none overtakes it.
        self._is_admission_blocked = False
        # The prompt tokens that admitted requests have yet to compute.
        self._num_prefill_tokens = 0
        self._max_step_tokens = 0

    def close(self) -> None:
        self.end_all()
        self._idle.cursor.close()

    def add(self, sequence: NodeSequence, request: Request, blocks: BlockRun) -> None:
        """Keeps a finished request's blocks, which vLLM is about to free."""
        if sequence.session is not self._session:
            self.end_all()
            self._idle.forget_owners()
            self._session = sequence.session

        sequence.send("idle")
        for covered in self._idle.add(sequence, request, blocks):
            covered.sequence.send("finish")

    def has_predecessor(self, request: Request) -> bool:
        return bool(self._idle.find_predecessors(request))

    def replace_predecessors(self, request: Request) -> None:
        """Ends the earlier turns of the request's session, whose blocks it now has."""
        # They may only share a long system prompt, so their own blocks are not evicted first.
        for key in self._idle.find_predecessors(request):
            self._idle.pop(key).sequence.send("finish")

    def can_admit(self, request: Request, num_local_tokens: int, num_pages: int) -> bool:
        """Returns whether vLLM can try to admit the request without evicting dirty blocks.

        `num_pages` covers all of its tokens, because a hit on clean blocks takes them from the
        front of the free queue too.
        """
        if self._is_admission_blocked:
            return False

        num_pages += self._count_window_pages(request.num_tokens - num_local_tokens)
        num_pages += self._count_prefill_pages()
        if self._idle.cursor.num_ahead >= num_pages:
            return True

        if num_local_tokens and self.has_predecessor(request):
            num_pages -= num_local_tokens // self._full.block_size * len(self._full.tables)
        self._finish_write_backs()
        num_evicting = self._jobs.num_evicting_pages
        if not self._clean(num_pages) and self._jobs.num_evicting_pages > num_evicting:
            self._await_write_backs()
        if self._clean(num_pages):
            return True

        # If no free page is dirty, vLLM can decide. It stops at the first request that does not
        # fit, but after one that the connector defers it looks up every other waiting request.
        self._is_admission_blocked = self._idle.cursor.num_ahead < self._pool.get_num_free_blocks()
        return not self._is_admission_blocked

    def record_admission(self, num_prefill_tokens: int) -> None:
        self._num_prefill_tokens += num_prefill_tokens

    def step(self, num_scheduled_tokens: int, num_prefill_tokens: int) -> None:
        """Restores the reserve once vLLM has scheduled a step."""
        self._is_admission_blocked = False
        self._num_prefill_tokens = num_prefill_tokens
        self._max_step_tokens = max(self._max_step_tokens, num_scheduled_tokens)
        if self._session is not None and not self._session.is_active:
            self.end_all()

        self._write_back_overdue()
        while len(self._idle.sequences) > MAX_IDLE_SEQUENCES:
            self._write_back_next()
        self._clean(self._count_prefill_pages())

    def flush(self, key: int) -> bool:
        """Saves an idle sequence for another worker. Returns whether there is such a sequence."""
        if (idle := self._idle.sequences.get(key)) is None:
            return False

        if self._jobs.can_submit(idle.sequence):
            runs = idle.find_intact_blocks()
            job = Job(idle.sequence, list_pages(runs), len(idle.blocks) * self._full.block_size)
            self._pool.touch(job.pages)
            self._jobs.submit(job, {"type": "save", "save": "flush"}, runs, self._steps.completed)
        return True

    def discard(self, key: int) -> None:
        if key in self._idle.sequences:
            idle = self._idle.pop(key)
            self._idle.evict_first(idle)
            idle.sequence.send("finish")

    def release(self, job: Job, place: Place) -> None:
        """Ends the references of a write-back."""
        self._idle.release_written(job.sequence.id, job.pages, place)

    def write_back_all(self) -> None:
        """Starts with the oldest. Later steps continue if there are more sequences than jobs."""
        self._idle.overdue += reversed(self._idle.sequences)
        self._write_back_overdue()

    def end_all(self) -> None:
        """Gives up the dirty blocks."""
        for key in list(self._idle.sequences):
            self._idle.pop(key).sequence.send("finish")

    def _count_prefill_pages(self) -> int:
        num_blocks = self._num_prefill_tokens // self._full.block_size
        return num_blocks * len(self._full.tables) + self._count_window_pages(
            self._num_prefill_tokens
        )

    def _count_window_pages(self, num_prefill_tokens: int) -> int:
        """A sliding window has pages for all tokens of the two steps in flight."""
        num_pages = 0
        for group in self._windows:
            num_tokens = min(num_prefill_tokens, 2 * self._max_step_tokens)
            num_pages += num_tokens // group.block_size * len(group.tables)
        return num_pages

    def _clean(self, num_pages: int) -> bool:
        """Starts the write-backs that `num_pages` and the reserve need.

        Returns whether vLLM can allocate `num_pages` already, as far as write-backs decide that.
        """
        target = max(num_pages + self._reserve // 4, self._reserve)
        cursor, jobs = self._idle.cursor, self._jobs
        while (missing := target - cursor.num_ahead - jobs.num_evicting_pages) > 0:
            if (key := self._idle.find_next_dirty(missing)) is None or jobs.is_full:
                break
            self._write_back(key)

        # Without a pending write-back, waiting would gain nothing.
        return cursor.num_ahead >= num_pages or not jobs.num_evicting_pages

    def _write_back_overdue(self) -> None:
        idle = self._idle
        while idle.overdue and not self._jobs.is_full:
            if (key := idle.overdue.pop()) in idle.sequences:
                self._write_back(key)

    def _write_back_next(self) -> None:
        key = self._idle.find_next_dirty(self._pool.num_gpu_blocks)
        # The cursor meets no sequence whose pages are all in use.
        self._write_back(next(iter(self._idle.sequences)) if key is None else key)

    def _write_back(self, key: int) -> None:
        idle = self._idle.pop(key)
        if not self._jobs.can_submit(idle.sequence):
            return idle.sequence.send("finish")

        runs = idle.find_intact_blocks()
        job = Job(idle.sequence, list_pages(runs), len(idle.blocks) * self._full.block_size)
        job.num_evicted_pages = self._idle.cursor.hold(job.pages)
        job.queue_place = self._idle.cursor.place
        self._jobs.submit(job, {"type": "save", "save": "write_back"}, runs, self._steps.completed)

    def _finish_write_backs(self) -> None:
        """Frees their blocks for the step that vLLM is scheduling, rather than for the next."""
        if self._session is not None and self._jobs.num_evicting_pages:
            self._jobs.complete_early(self._session, lambda job, _: bool(job.num_evicted_pages))

    def _await_write_backs(self) -> None:
        """Spares a request one step if the copies are short, or the node has the blocks already."""
        if self._session is not None:
            self._session.uncork()
        deadline = self.slack.find_deadline() if self._steps.is_running else -math.inf
        while self._jobs.num_evicting_pages and self._clock() < deadline:
            time.sleep(POLL_INTERVAL_SECONDS)
            self._finish_write_backs()


class SchedulingSlack:
    """How long the scheduler may block while the GPU runs the previous step."""

    def __init__(self) -> None:
        self._output_times: deque[float] = deque(maxlen=9)

    def record_output(self, now: float) -> None:
        self._output_times.append(now)

    def find_deadline(self) -> float:
        """Leaves half of the shortest recent step for preparing the next one."""
        durations = [end - start for start, end in itertools.pairwise(self._output_times)]
        if not durations:
            return -math.inf
        return self._output_times[-1] + min(min(durations) / 2, MAX_SLACK_SECONDS)


_engine_cores: weakref.WeakSet[Any] = weakref.WeakSet()


@functools.cache
def track_engine_cores(core_class: Any) -> None:
    """Prepares `wake_engine`. A connector has no reference to its engine."""
    add_request = core_class.add_request

    @functools.wraps(add_request)
    def wrapper(core: Any, *args: Any, **kwargs: Any) -> Any:
        _engine_cores.add(core)
        return add_request(core, *args, **kwargs)

    core_class.add_request = wrapper


def wake_engine() -> None:
    """Makes an engine without requests check for work, as it calls no hook. Any thread may."""
    from vllm.v1.engine import EngineCoreRequestType

    for core in list(_engine_cores):
        if hasattr(core, "input_queue"):
            core.input_queue.put_nowait((EngineCoreRequestType.WAKEUP, None))
