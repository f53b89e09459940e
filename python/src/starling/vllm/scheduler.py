"""Scheduler side of the connector: decides which blocks the node saves and loads.

A job holds a reference to its blocks, so that vLLM cannot reuse them while the node copies.

vLLM adds blocks to its prefix cache when it schedules them, so a request can be admitted with a hit
on blocks that are not written yet. Steps run in order, so a request saves nothing until one of its
own steps has completed since it was last admitted.

A step's output can reach the scheduler before the GPU has finished the step. Each job therefore
names a step, and the node waits for the GPU event that the workers recorded after it. A load names
the latest step, because an earlier one may still write to blocks that an aborted request has freed.
vLLM frees those only once the step's output has arrived, and thus its event has been recorded.

vLLM frees the blocks of sparse groups while a request runs. They are referenced from the step that
fills them, and saved once that step has completed.

Full-attention blocks are saved once more before vLLM evicts them: see `write_back.py`.

If the node stops responding, the session is aborted and requests recompute their prompts:

- The blocks of a save are released at once. The node checks for an abort after copying and then
  discards the copy.
- The blocks of a load stay referenced until the node closes the connection, because a frozen node
  may resume writing. The request is restarted in other blocks.
"""

from __future__ import annotations

import itertools
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from starling.connector.client import POLL_INTERVAL_SECONDS, Message, NodeClient, Session
from starling.connector.jobs import MAX_JOBS, JobTimer
from starling.connector.state import EngineState

from .groups import (
    CacheGroup,
    CheckpointSelector,
    GroupBlock,
    UncachedGroups,
    find_blocks,
    list_pages,
)
from .write_back import MAX_IDLE_SEQUENCES, IdleSequences, SchedulingSlack

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.core.kv_cache_utils import KVCacheBlock
    from vllm.v1.request import Request

# A load of fewer tokens, or of less than a block if that is smaller, is not worth its extra steps.
MIN_LOAD_TOKENS = 64
# A prefix is flushed only for a load that saves at least one in this many of its tokens.
MIN_FLUSH_GAIN = 8


@dataclass
class LoadResults:
    """Loads that ended since the previous step."""

    finished_requests: set[str] = field(default_factory=set)
    # Finished requests that must give up their blocks and start over.
    failed_requests: set[str] = field(default_factory=set)


@dataclass
class _RequestState:
    request: Request
    session: Session
    # The node's ID for the request.
    sequence: int
    # The state report from which the node derived the request's block hashes.
    serial: int
    # Length of the prefix that the node can load. Reset on use: vLLM would otherwise retry a
    # failing load forever.
    num_loadable_tokens: int
    # Likewise, if the node first gets the blocks that another request has left on the device.
    num_device_tokens: int
    # Whether to also save the prompt's partial block, for a decode worker.
    is_prefill_only: bool
    checkpoints: CheckpointSelector
    # Referenced sparse blocks that a step has yet to fill.
    pending_blocks: list[GroupBlock] = field(default_factory=list)
    num_local_tokens: int = 0
    num_saved_tokens: int = 0
    num_failed_loads: int = 0
    # Whether the adapter's files were checked since the last admission, and have ever differed.
    has_checked_adapter: bool = False
    has_modified_adapter: bool = False
    # Whether the request waits for other loads to finish.
    is_deferred: bool = False
    # From the start of a load until the request runs: the most pages that its prompt can occupy.
    num_reserved_pages: int = 0
    # `num_computed_tokens` before the request's first step since it was last admitted.
    num_tokens_at_start: int | None = None
    # The number and the scheduled tokens of each step whose output has not arrived.
    steps_in_flight: deque[tuple[int, int]] = field(default_factory=deque)


@dataclass
class _Job:
    session: Session
    pages: list[KVCacheBlock]
    num_tokens: int
    # The request that waits for this load. None for a save.
    waiting_request: str | None
    timer: JobTimer
    # For a write-back, the number of pages that it makes available.
    num_evicted_pages: int = 0
    # Likewise, the number of pages that vLLM would have allocated before them.
    queue_position: float = math.inf


class ConnectorScheduler:
    """Tracks the node's requests and their save and load jobs."""

    def __init__(
        self,
        client: NodeClient,
        engine_state: EngineState,
        manager: KVCacheManager,
        groups: Sequence[CacheGroup],
        timeout_seconds: float,
        is_speculative: bool = False,
        writes_back: bool = False,
        uncached: UncachedGroups | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._client = client
        self._engine_state = engine_state
        self._manager = manager
        self._groups = groups
        self._uncached = uncached or UncachedGroups()
        self._block_size = groups[0].block_size
        self._is_speculative = is_speculative
        self._timeout_seconds = timeout_seconds
        self._clock = clock
        self._requests: dict[str, _RequestState] = {}
        self._jobs: dict[int, _Job] = {}
        self._job_ids = itertools.count()
        self._abandoned_loads: list[_Job] = []
        self._writes_back = writes_back
        self._idle: IdleSequences[_RequestState] = IdleSequences(
            manager.block_pool, self._block_size
        )
        # Set once a request of this step waits for a write-back, so that none overtakes it.
        self._is_admission_blocked = False
        self._max_step_tokens = 0
        self._slack = SchedulingSlack()
        self._tokens_until_reserve_check = 0
        # The number of the last step that scheduled any token, from 1.
        self.step_number = 0
        # The last step whose output is known to have arrived.
        self._completed_step = 0

    @property
    def needs_step(self) -> bool:
        """Whether a later step will release blocks. A frozen node must not keep the engine busy."""
        if (session := self._client.session) is not None and session.replies:
            return True
        return bool(self._jobs) or any(job.session.closed for job in self._abandoned_loads)

    @property
    def will_free_blocks(self) -> bool:
        """Whether a pending job holds the only reference to a block."""
        return any(page.ref_cnt == 1 for job in self._jobs.values() for page in job.pages)

    def add_request(self, request: Request) -> None:
        """Tracks a request if it came from the node. Any client can set `kv_transfer_params`."""
        session = self._client.session
        match request.kv_transfer_params:
            case {"starling": dict(params)} if session and params.get("session") == session.id:
                # If vLLM expanded media to another length, the node's hashes name other blocks.
                if params.get("num_prompt_tokens") not in (None, request.num_prompt_tokens):
                    return
                self._requests[request.request_id] = _RequestState(
                    request,
                    session,
                    params["sequence"],
                    params["serial"],
                    params["num_tokens"],
                    params["num_device_tokens"],
                    params["prefill_only"],
                    self._new_selector(request),
                )

    def has_loadable_tokens(self, request: Request) -> bool:
        state = self._requests.get(request.request_id)
        return state is not None and max(state.num_loadable_tokens, state.num_device_tokens) > 0

    def count_loadable_tokens(self, request: Request, num_local_tokens: int) -> int | None:
        """Returns None if the request should wait for other loads or for a write-back."""
        self._finish_write_backs()
        if self._idle and not self._can_admit(request, num_local_tokens):
            return None

        state = self._requests.get(request.request_id)
        if state is None:
            return 0

        num_tokens = self._plan_load(state, num_local_tokens) if self._can_submit(state) else 0
        state.is_deferred = num_tokens is None
        return num_tokens

    def _finish_write_backs(self) -> None:
        """Frees their blocks for the step that vLLM is scheduling, rather than for the next."""
        if self._count_evicting():
            self._complete_early(lambda job, _: job.num_evicted_pages > 0)

    def on_step_output(self) -> set[str]:
        """Returns the requests whose loads have succeeded since the last step was scheduled."""
        self._slack.record_output(self._clock())

        def has_loaded(job: _Job, reply: Message) -> bool:
            return job.waiting_request is not None and reply["num_tokens"] == job.num_tokens

        return self._complete_early(has_loaded).finished_requests

    def _complete_early(self, is_selected: Callable[[_Job, Message], bool]) -> LoadResults:
        """Completes some of the finished jobs, and leaves all other replies to `step`."""
        results = LoadResults()
        if (session := self._client.session) is None:
            return results

        others = []
        while session.replies:
            reply = session.replies.popleft()
            job = self._jobs.get(reply["job"]) if reply["type"] == "done" else None
            if job and is_selected(job, reply):
                self._complete_job(reply, results)
            else:
                others.append(reply)
        session.replies.extendleft(reversed(others))
        return results

    def _can_admit(self, request: Request, num_local_tokens: int) -> bool:
        """Returns whether the request can have its blocks without evicting dirty ones."""
        if self._is_admission_blocked:
            return False

        # A hit on clean blocks takes them from the front of the free queue too.
        start = num_local_tokens if self._idle.find_predecessors(request) else 0
        num_pages = self._count_pages(start, request.num_tokens + 1)
        num_pages += self._count_window_pages(request.num_tokens - num_local_tokens)
        num_evicting = self._count_evicting()
        is_clean = self._start_write_backs(num_pages)

        lacks_pages = not is_clean or self._manager.block_pool.get_num_free_blocks() < num_pages
        if lacks_pages and self._count_evicting() > num_evicting:
            self._await_write_backs()
            is_clean = self._start_write_backs(num_pages)
        self._is_admission_blocked = not is_clean
        return is_clean

    def _await_write_backs(self) -> None:
        """Spares a request one step if the copies are short, or the node has the blocks already."""
        is_gpu_busy = any(each.request.num_in_flight_tokens for each in self._requests.values())
        deadline = self._slack.find_deadline()
        while is_gpu_busy and self._count_evicting() and self._clock() < deadline:
            time.sleep(POLL_INTERVAL_SECONDS)
            self._finish_write_backs()

    def _start_write_backs(self, num_pages: int) -> bool:
        """Starts the write-backs that `num_pages` and the reserve need.

        Returns whether `num_pages` are clean already, beyond those of the admitted prompts.
        """
        admitted = (each.request for each in self._requests.values())
        remaining = (
            each.num_tokens - each.num_computed_tokens
            for each in admitted
            if each.num_computed_tokens
        )
        num_tokens = sum(max(count, 0) for count in remaining)
        num_pages += num_tokens // self._block_size * len(self._groups[0].tables)
        num_pages += self._count_window_pages(num_tokens)
        target = max(num_pages + self._idle.reserve // 4, self._idle.reserve)

        while (num_clean := self._idle.count_clean(target)) + self._count_evicting() < target:
            self._write_back(self._idle.oldest(), num_clean + self._count_evicting())

        # A job takes its pages out of the free queue, where newer ones must not go in their place.
        positions = (job.queue_position for job in self._jobs.values() if job.num_evicted_pages)
        return min([num_clean, *positions]) >= num_pages

    def _count_window_pages(self, num_prefill_tokens: int) -> int:
        """A sliding window has pages for all tokens of the two steps in flight."""
        num_tokens = min(num_prefill_tokens, 2 * self._max_step_tokens)
        windows = (group for group in self._groups if group.kind == "sliding_window")
        return sum(num_tokens // group.block_size * len(group.tables) for group in windows)

    def _count_evicting(self) -> int:
        return sum(job.num_evicted_pages for job in self._jobs.values())

    def _write_back(self, key: int, queue_position: float = math.inf) -> None:
        sequence = self._idle.pop(key)
        intact = sequence.find_intact_blocks()
        if not self._can_submit(sequence.state):
            self._send_finish(sequence.state)
            return

        num_unused = len(self._idle.select_unused(list_pages(intact)))
        job = self._save_all(sequence.state, intact, len(sequence.blocks), "write_back")
        job.num_evicted_pages = num_unused
        job.queue_position = queue_position

    def _save_all(
        self, state: _RequestState, blocks: list[GroupBlock], num_blocks: int, kind: str
    ) -> _Job:
        message = {"type": "save", "save": kind}
        return self._submit(state, message, blocks, num_blocks * self._block_size)

    def _flush(self, key: int) -> None:
        """Saves the blocks of an idle or running sequence for another worker."""
        running = (each for each in self._requests.values() if each.session.is_active)
        if (sequence := self._idle.get(key)) is not None:
            state, num_blocks = sequence.state, len(sequence.blocks)
            blocks = sequence.find_intact_blocks()
            # The job returns the pages to the back of the free queue.
            self._idle.move_to_end(key)
        elif named := [each for each in running if each.sequence == key]:
            state = named[0]
            blocks = self._find_saved_blocks(state)
            num_blocks = len(blocks)
        else:
            return

        if self._can_submit(state):
            self._save_all(state, blocks, num_blocks, "flush")

    def _discard(self, key: int) -> None:
        if self._idle.get(key) is not None:
            sequence = self._idle.pop(key)
            self._idle.evict_first(list_pages(sequence.find_intact_blocks()))
            self._send_finish(sequence.state)

    def _find_saved_blocks(self, state: _RequestState) -> list[GroupBlock]:
        """Returns the full-attention blocks that the request has offered, and still has."""
        num_tokens = min(self._count_written_tokens(state), state.num_saved_tokens)
        if num_tokens < self._block_size:
            return []
        tables = self._manager.get_blocks(state.request.request_id).blocks
        num_blocks = min(num_tokens // self._block_size, len(tables[self._groups[0].tables[0]]))
        return list(find_blocks(self._groups, tables, 0, range(num_blocks)))

    def _send_finish(self, state: _RequestState) -> None:
        state.session.send({"type": "finish", "sequence": state.sequence})

    def _find_load_end(self, state: _RequestState) -> int:
        # With checkpoints or a draft model, vLLM's hit can end before the blocks that it has.
        gain = state.num_device_tokens - state.num_local_tokens
        may_be_dirty = gain <= self._block_size or self._idle.find_predecessors(state.request)
        if may_be_dirty and gain * MIN_FLUSH_GAIN < state.num_device_tokens:
            return state.num_loadable_tokens
        return max(state.num_loadable_tokens, state.num_device_tokens)

    def _plan_load(self, state: _RequestState, num_local_tokens: int) -> int | None:
        request = state.request
        state.num_local_tokens = num_local_tokens
        state.num_reserved_pages = 0

        # Abandoned loads keep their blocks, so leave enough room to recompute the prompt elsewhere.
        # One block of the pool is vLLM's null block.
        pool_size: int = self._manager.block_pool.num_gpu_blocks
        room = pool_size - 1 - self._count_pages(0, request.num_tokens + 1)
        end = self._find_load_end(state)
        if len(self._groups) == 1:
            # Without checkpoints, any part of the prefix is useful.
            max_blocks = room // len(self._groups[0].tables)
            end = min(end, num_local_tokens + max_blocks * self._block_size)
        end -= end % self._uncached.alignment

        # vLLM pads a lone token with drafts, which would spoil the state for the decode worker.
        is_padded = self._is_speculative and end == request.num_tokens - 1
        has_state = any(group.kind == "recurrent" for group in self._groups)
        if state.is_prefill_only and is_padded and has_state:
            return 0

        num_pages = self._count_pages(num_local_tokens, end)
        if end - num_local_tokens < min(self._block_size, MIN_LOAD_TOKENS) or num_pages > room:
            return 0

        loading = sum(len(job.pages) for job in self._jobs.values() if job.waiting_request)
        if loading and num_pages + loading > min(room, pool_size // 2):
            return None

        # Remote prefills overlap, so small loads could keep a large one waiting forever.
        earlier = itertools.takewhile(lambda each: each is not state, self._requests.values())
        if loading and any(each.is_deferred for each in earlier):
            return None

        # vLLM cannot preempt a request that has loaded but not run, and reserves too few blocks for
        # its sparse groups. If such requests filled the pool, none of them could ever run.
        reserved = sum(each.num_reserved_pages for each in self._requests.values())
        if reserved and reserved + self._count_prompt_pages(request, end) > pool_size // 2:
            return None
        return end - num_local_tokens

    def on_blocks_allocated(self, request: Request, num_external_tokens: int) -> None:
        state = self._requests.get(request.request_id)
        if state is None:
            return

        state.num_loadable_tokens = state.num_device_tokens = 0
        state.num_reserved_pages = 0
        state.num_tokens_at_start = None
        state.has_checked_adapter = False
        state.checkpoints = self._new_selector(request)
        self._drop_pending_blocks(state)

        if num_external_tokens > 0:
            end = state.num_local_tokens + num_external_tokens
            state.num_reserved_pages = self._count_prompt_pages(request, end)
            blocks = self._find_blocks(state, self._missing_blocks(state.num_local_tokens, end))
            self._submit(state, {"type": "load"}, blocks, end)

    def finish_request(self, request: Request) -> None:
        state = self._requests.pop(request.request_id, None)
        if state is None:
            return

        self._save_new_blocks(state, is_finished=True)
        self._drop_pending_blocks(state)

        may_idle = self._writes_back and self._can_submit(state)
        saved = self._find_saved_blocks(state) if may_idle else []
        # vLLM reuses a page at once unless it is in its prefix cache.
        cached = itertools.takewhile(lambda each: all(it.block_hash for it in each.pages), saved)
        if not (blocks := list(cached)):
            self._send_finish(state)
            return

        self._drop_idle_of_ended_sessions()
        self._idle.add(state.sequence, state, request, blocks)
        state.session.send({"type": "idle", "sequence": state.sequence})
        self._tokens_until_reserve_check = 0

    def step(
        self,
        num_scheduled_tokens: Mapping[str, int],
        detached_checkpoints: Mapping[str, Mapping[int, int]] | None = None,
    ) -> LoadResults:
        """Collects finished jobs and saves the blocks that earlier steps have filled.

        Call this once vLLM has scheduled a step, and before it counts those tokens as computed.
        """
        results = LoadResults()
        now = self._clock()
        self.step_number += bool(num_scheduled_tokens)
        self._drop_idle_of_ended_sessions()
        if (session := self._client.session) is not None:
            session.flush()
            while session.replies:
                self._handle_reply(session.replies.popleft(), results)
        self._abandon_failed_jobs(now, results)
        self._release_abandoned_loads(now)

        for request_id, state in self._requests.items():
            num_computed = state.request.num_computed_tokens
            self._save_new_blocks(state, is_finished=False)

            if request_id in num_scheduled_tokens:
                state.steps_in_flight.append((self.step_number, num_scheduled_tokens[request_id]))
                if state.num_tokens_at_start is None:
                    state.num_tokens_at_start = num_computed
                step_end = num_computed + num_scheduled_tokens[request_id]
                detached_ids = (detached_checkpoints or {}).get(request_id, {})
                self._hold_sparse_blocks(state, step_end, detached_ids)
            elif num_computed == 0:
                # The request was preempted, to free its blocks.
                self._drop_pending_blocks(state)

        self._is_admission_blocked = False
        self._keep_reserve(sum(num_scheduled_tokens.values()))
        return results

    def _drop_idle_of_ended_sessions(self) -> None:
        """A restarted node restarts its sequence IDs."""
        while self._idle and not self._idle.oldest_state().session.is_active:
            self._idle.pop(self._idle.oldest())

    def _keep_reserve(self, num_scheduled_tokens: int) -> None:
        self._max_step_tokens = max(self._max_step_tokens, num_scheduled_tokens)
        while len(self._idle) > MAX_IDLE_SEQUENCES:
            self._write_back(self._idle.oldest())

        # A check walks through the whole reserve.
        self._tokens_until_reserve_check -= num_scheduled_tokens
        if self._idle and self._tokens_until_reserve_check <= 0:
            pages_per_token = sum(len(each.tables) / each.block_size for each in self._groups)
            self._tokens_until_reserve_check = int(self._idle.reserve / pages_per_token / 8)
            self._start_write_backs(0)

    def write_back_all(self) -> None:
        while self._idle:
            self._write_back(self._idle.oldest())

    def release_blocks(self) -> list[str]:
        """Prepares for a reset of vLLM's cache, which preempts all running requests.

        Returns the requests that have loaded blocks but not run, which vLLM cannot preempt.
        """
        for state in self._requests.values():
            self._drop_pending_blocks(state)
        while self._idle:
            self._send_finish(self._idle.pop(self._idle.oldest()).state)
        return [name for name, state in self._requests.items() if state.num_reserved_pages]

    def _new_selector(self, request: Request) -> CheckpointSelector:
        return CheckpointSelector(self._groups, request.num_prompt_tokens, self._is_speculative)

    def _can_submit(self, state: _RequestState) -> bool:
        return (
            state.session.is_active
            and len(self._jobs) < MAX_JOBS
            and not state.has_modified_adapter
            and self._engine_state.is_current(state.serial, state.request.lora_request)
        )

    def _missing_blocks(self, start: int, end: int) -> list[range]:
        """Returns the blocks of each group that resuming at `end` needs beyond those at `start`."""
        needed = ((group.needed_blocks(end), group.block_size) for group in self._groups)
        return [range(max(blocks.start, start // size), blocks.stop) for blocks, size in needed]

    def _count_pages(self, start: int, end: int) -> int:
        missing = zip(self._groups, self._missing_blocks(start, end), strict=True)
        return sum(len(group.tables) * len(indexes) for group, indexes in missing)

    def _count_prompt_pages(self, request: Request, start: int) -> int:
        """Returns the pages that a request needs to compute its tokens from `start` in one step."""
        return self._uncached.num_pages + sum(
            len(group.tables)
            * (group.needed_blocks(request.num_tokens + 1).stop - group.needed_blocks(start).start)
            for group in self._groups
        )

    def _find_blocks(self, state: _RequestState, indexes: Iterable[range]) -> list[GroupBlock]:
        tables = self._manager.get_blocks(state.request.request_id).blocks
        found = (find_blocks(self._groups, tables, *each) for each in enumerate(indexes))
        return list(itertools.chain.from_iterable(found))

    def _hold_sparse_blocks(
        self, state: _RequestState, step_end: int, detached_ids: Mapping[int, int]
    ) -> None:
        if len(self._groups) > 1:
            tables = self._manager.get_blocks(state.request.request_id).blocks
            pool = self._manager.block_pool
            # vLLM may have freed these pages already, but cannot reuse them before the next step.
            detached = {table: pool.blocks[block_id] for table, block_id in detached_ids.items()}
            blocks = state.checkpoints.select(tables, step_end, detached)
            pool.touch(list_pages(blocks))
            state.pending_blocks += blocks

    def _drop_pending_blocks(self, state: _RequestState) -> None:
        if state.pending_blocks:
            self._release(list_pages(state.pending_blocks))
            state.pending_blocks = []

    def _note_completed_steps(self, state: _RequestState) -> None:
        steps = state.steps_in_flight
        while sum(num_tokens for _, num_tokens in steps) > state.request.num_in_flight_tokens:
            self._completed_step = max(self._completed_step, steps.popleft()[0])

    def _count_written_tokens(self, state: _RequestState) -> int:
        """Returns 0 until a step of the request has completed since it was last admitted."""
        request = state.request
        self._note_completed_steps(state)

        # vLLM counts tokens as computed when it schedules them, including speculative ones.
        num_written: int = request.num_computed_tokens - request.num_in_flight_tokens
        if state.num_tokens_at_start is None or num_written <= state.num_tokens_at_start:
            return 0
        return num_written

    def _save_new_blocks(self, state: _RequestState, is_finished: bool) -> None:
        request = state.request
        if not (num_written := self._count_written_tokens(state)):
            return

        # vLLM reads an evicted adapter's files again in a request's first step.
        if not state.has_checked_adapter:
            state.has_checked_adapter = True
            state.has_modified_adapter |= self._engine_state.has_modified_files(
                request.lora_request
            )

        end = min(num_written, request.num_tokens - 1)
        is_hand_off = state.is_prefill_only and is_finished and end == request.num_prompt_tokens
        saves_partial_block = is_hand_off and end % self._uncached.alignment == 0
        if not saves_partial_block:
            end -= end % self._block_size
            if end <= state.num_saved_tokens and not state.pending_blocks:
                return

        filled = [block for block in state.pending_blocks if self._block_end(block) <= end]
        state.pending_blocks = [
            each for each in state.pending_blocks if self._block_end(each) > end
        ]
        if self._can_submit(state):
            first = state.num_saved_tokens // self._block_size
            blocks = self._find_blocks(state, [range(first, math.ceil(end / self._block_size))])
            partial = self._find_partial_blocks(state, end) if saves_partial_block else []
            self._submit_save(state, blocks + filled + partial, end)
        self._release(list_pages(filled))

    def _block_end(self, block: GroupBlock) -> int:
        return (block.index + 1) * self._groups[block.group].block_size

    def _find_partial_blocks(self, state: _RequestState, end: int) -> list[GroupBlock]:
        """Returns the sparse blocks that a request which stopped at `end` has begun to fill."""
        # A step with draft tokens has advanced the recurrent states beyond `end`.
        is_state_exact = state.checkpoints.num_scheduled_tokens == end
        indexes = [range(0)] * len(self._groups)
        for number, group in enumerate(self._groups[1:], start=1):
            if is_state_exact or group.kind != "recurrent":
                indexes[number] = range(end // group.block_size, math.ceil(end / group.block_size))
        return self._find_blocks(state, indexes)

    def _submit_save(self, state: _RequestState, blocks: list[GroupBlock], end: int) -> None:
        if blocks:
            request = state.request
            output = request.all_token_ids[
                max(state.num_saved_tokens, request.num_prompt_tokens) : end
            ]
            self._submit(state, {"type": "save", "output_tokens": output}, blocks, end)
            if not state.num_saved_tokens:
                self._replace_predecessors(request)
            state.num_saved_tokens = max(state.num_saved_tokens, end)

    def _replace_predecessors(self, request: Request) -> None:
        """Ends the earlier turns of the request's session, whose blocks it now has."""
        # They may only share a long system prompt, so their own blocks are not evicted first.
        for key in self._idle.find_predecessors(request):
            self._send_finish(self._idle.pop(key).state)

    def _submit(
        self, state: _RequestState, message: Message, blocks: list[GroupBlock], num_tokens: int
    ) -> _Job:
        pages = list_pages(blocks)
        self._manager.block_pool.touch(pages)

        job_id = next(self._job_ids)
        waiting_request = state.request.request_id if message["type"] == "load" else None
        backlog = len(pages) + sum(len(job.pages) for job in self._jobs.values())
        timer = JobTimer(state.session, self._timeout_seconds, backlog, self._clock())
        self._jobs[job_id] = _Job(state.session, pages, num_tokens, waiting_request, timer)

        message.update(job=job_id, sequence=state.sequence, num_tokens=num_tokens)
        message["step"] = self.step_number if waiting_request else self._completed_step
        message["blocks"] = [
            [block.group, block.index, [page.block_id for page in block.pages]] for block in blocks
        ]
        state.session.send(message)
        return self._jobs[job_id]

    def _handle_reply(self, reply: Message, results: LoadResults) -> None:
        if reply["type"] == "done":
            self._complete_job(reply, results)
        elif reply["type"] == "flush":
            self._flush(reply["sequence"])
        elif reply["type"] == "discard":
            self._discard(reply["sequence"])
        elif job := self._jobs.get(reply["job"]):
            job.timer.keep_alive(self._clock())

    def _complete_job(self, reply: Message, results: LoadResults) -> None:
        job = self._jobs.pop(reply["job"], None)
        if job is None:
            return
        self._release(job.pages)
        if job.num_evicted_pages:
            self._idle.evict_first(job.pages)
        if job.waiting_request is None:
            return

        results.finished_requests.add(job.waiting_request)
        if reply["num_tokens"] == job.num_tokens:
            return

        # vLLM cannot keep part of a hybrid model's load, so the request tries a shorter one.
        results.failed_requests.add(job.waiting_request)
        if state := self._requests.get(job.waiting_request):
            state.num_failed_loads += 1
            state.num_loadable_tokens = reply["num_tokens"] if state.num_failed_loads == 1 else 0

    def _abandon_failed_jobs(self, now: float, results: LoadResults) -> None:
        for job_id, job in list(self._jobs.items()):
            if not job.timer.check_abandoned(now):
                continue
            del self._jobs[job_id]
            if job.waiting_request is None:
                self._release(job.pages)
            else:
                results.finished_requests.add(job.waiting_request)
                results.failed_requests.add(job.waiting_request)
                self._abandoned_loads.append(job)

    def _release_abandoned_loads(self, now: float) -> None:
        remaining = []
        for job in self._abandoned_loads:
            if job.timer.may_still_write(now):
                remaining.append(job)
            else:
                self._release(job.pages)
        self._abandoned_loads = remaining

    def _release(self, pages: list[KVCacheBlock]) -> None:
        # vLLM evicts in the order of release, and the end of a prefix should go first.
        self._manager.block_pool.free_blocks(reversed(pages))
