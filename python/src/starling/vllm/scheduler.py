"""Scheduler side of the connector: decides which blocks the node saves and loads.

A job holds a reference to its blocks, so that vLLM cannot reuse them while the node copies.

vLLM adds blocks to its prefix cache when it schedules them, so a request can be admitted with a hit
on blocks that are not written yet. Steps run in order, so a request saves nothing until one of its
own steps has completed since it was last admitted.

vLLM frees the blocks of sparse groups while a request runs. They are referenced from the step that
completes their checkpoint, and saved once that step has completed.

Full-attention blocks are saved once more before vLLM evicts them: see `write_back.py`.

These hooks run on the thread that paces the engine, so their work follows the tokens that they
move. A step visits only the requests that may have something to save.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from starling.connector.client import Message, NodeClient
from starling.connector.state import EngineState

from .checkpoints import CheckpointSelector
from .groups import BlockRun, CacheGroup, UncachedGroups, find_blocks, list_pages, slice_blocks
from .job_table import Job, JobTable, NodeSequence
from .steps import StepLog
from .write_back import WriteBackCache

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.core.kv_cache_utils import KVCacheBlock
    from vllm.v1.request import Request

    from .groups import BlockTables

# A load of fewer tokens, or of less than a block if that is smaller, is not worth its extra steps.
MIN_LOAD_TOKENS = 64
# A prefix is flushed only for a load that saves at least one in this many of its tokens.
MIN_FLUSH_GAIN = 8
# With write-back, the node can ask for a request's blocks, so its output is saved only this often.
OUTPUT_SAVE_TOKENS = 256
# An estimate, by which a request is visited in time. A late visit costs at most one checkpoint.
SPECULATIVE_TOKENS_PER_STEP = 4


@dataclass
class LoadResults:
    """Loads that ended since the previous step."""

    finished_requests: set[str] = field(default_factory=set)
    # Finished requests that must give up their blocks and start over.
    failed_requests: set[str] = field(default_factory=set)


@dataclass(slots=True, eq=False)
class _RequestState:
    request: Request
    sequence: NodeSequence
    # Orders the requests.
    arrival: int
    # Length of the prefix that the node can load. Reset on use: vLLM would otherwise retry a
    # failing load forever.
    num_loadable_tokens: int
    # Likewise, if the node first gets the blocks that another request has left on the device.
    num_device_tokens: int
    # Whether to also save the prompt's partial block, for a decode worker.
    is_prefill_only: bool
    # The output is saved, and gets a checkpoint, after each this many tokens.
    save_interval: int
    # Nothing is saved until this many tokens are written.
    next_save_tokens: int = 0
    # For a hybrid model, from the request's admission.
    checkpoints: CheckpointSelector | None = None
    # Referenced sparse blocks that a step has yet to fill.
    pending_blocks: list[BlockRun] = field(default_factory=list)
    num_local_tokens: int = 0
    num_saved_tokens: int = 0
    num_failed_loads: int = 0
    # Whether the adapter's files were checked since the last admission.
    has_checked_adapter: bool = False
    # `num_computed_tokens` before the request's first step since it was last admitted.
    num_tokens_at_start: int | None = None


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
        self._pool = manager.block_pool
        self._groups = groups
        self._uncached = uncached or UncachedGroups()
        self._block_size = groups[0].block_size
        # Checkpoints are at multiples of this.
        self._alignment = math.lcm(*(group.block_size for group in groups))
        self._has_state = any(group.kind == "recurrent" for group in groups)
        self._is_speculative = is_speculative
        self._clock = clock
        self._steps = StepLog()
        self._jobs = JobTable(engine_state, timeout_seconds, clock, self._release_job)
        self._write_back: WriteBackCache | None = None
        if writes_back:
            self._write_back = WriteBackCache(self._pool, groups, self._jobs, self._steps, clock)
        self._is_abandoned = False

        self._requests: dict[str, _RequestState] = {}
        self._arrivals = itertools.count()
        # The requests that the next step visits.
        self._watched: dict[str, _RequestState] = {}
        # The others, by the number of the step that visits them next.
        self._wake_ups: dict[int, list[str]] = {}
        # The arrivals of the requests that wait for other loads to finish.
        self._deferred: set[int] = set()
        # From the start of a request's load until it runs: the most pages that its prompt can take.
        self._reserved_pages: dict[str, int] = {}

    @property
    def step_number(self) -> int:
        """The number of the last step that scheduled any token, from 1."""
        return self._steps.latest

    @property
    def needs_step(self) -> bool:
        """Whether a later step will exchange messages with the node, or release blocks."""
        session = self._client.session
        has_messages = session is not None and (session.is_corked or bool(session.replies))
        return has_messages or self._jobs.will_release

    @property
    def will_free_blocks(self) -> bool:
        """Whether a pending job holds the only reference to a block."""
        return any(page.ref_cnt == 1 for job in self._jobs.pending.values() for page in job.pages)

    def add_request(self, request: Request) -> None:
        """Tracks a request if it came from the node. Any client can set `kv_transfer_params`."""
        session = None if self._is_abandoned else self._client.session
        match request.kv_transfer_params:
            case {"starling": dict(params)} if session and params.get("session") == session.id:
                # If vLLM expanded media to another length, the node's hashes name other blocks.
                if params.get("num_prompt_tokens") not in (None, request.num_prompt_tokens):
                    return

                # A recurrent state is overwritten at once, so it cannot be saved later.
                is_batched = self._write_back is not None and not self._has_state
                num_blocks = math.ceil(OUTPUT_SAVE_TOKENS / self._alignment) if is_batched else 1
                self._requests[request.request_id] = _RequestState(
                    request,
                    NodeSequence(
                        session, params["sequence"], params["serial"], request.lora_request
                    ),
                    next(self._arrivals),
                    params["num_tokens"],
                    params["num_device_tokens"],
                    params["prefill_only"],
                    num_blocks * self._alignment,
                )

    def has_loadable_tokens(self, request: Request) -> bool:
        state = self._requests.get(request.request_id)
        return state is not None and max(state.num_loadable_tokens, state.num_device_tokens) > 0

    def count_loadable_tokens(self, request: Request, num_local_tokens: int) -> int | None:
        """Returns None if the request should wait for other loads or for a write-back."""
        if self._write_back is not None:
            num_pages = self._count_pages(0, request.num_tokens + 1)
            if not self._write_back.can_admit(request, num_local_tokens, num_pages):
                return None

        state = self._requests.get(request.request_id)
        if state is None:
            return 0

        state.num_local_tokens = num_local_tokens
        self._reserved_pages.pop(request.request_id, None)
        self._deferred.discard(state.arrival)
        has_more = max(state.num_loadable_tokens, state.num_device_tokens) > num_local_tokens
        if not (has_more and self._jobs.can_submit(state.sequence)):
            return 0

        num_tokens = self._plan_load(state, num_local_tokens)
        if num_tokens is None:
            self._deferred.add(state.arrival)
        return num_tokens

    def _find_load_end(self, state: _RequestState) -> int:
        # With checkpoints or a draft model, vLLM's hit can end before the blocks that it has.
        gain = state.num_device_tokens - state.num_local_tokens
        if gain * MIN_FLUSH_GAIN < state.num_device_tokens and (
            gain <= self._block_size
            or (self._write_back is not None and self._write_back.has_predecessor(state.request))
        ):
            return state.num_loadable_tokens
        return max(state.num_loadable_tokens, state.num_device_tokens)

    def _plan_load(self, state: _RequestState, num_local_tokens: int) -> int | None:
        request = state.request

        # Abandoned loads keep their blocks, so leave enough room to recompute the prompt elsewhere.
        # One block of the pool is vLLM's null block.
        pool_size: int = self._pool.num_gpu_blocks
        room = pool_size - 1 - self._count_pages(0, request.num_tokens + 1)
        end = self._find_load_end(state)
        if len(self._groups) == 1:
            # Without checkpoints, any part of the prefix is useful.
            max_blocks = room // len(self._groups[0].tables)
            end = min(end, num_local_tokens + max_blocks * self._block_size)
        end -= end % self._uncached.alignment

        # vLLM pads a lone token with drafts, which would spoil the state for the decode worker.
        is_padded = self._is_speculative and end == request.num_tokens - 1
        if state.is_prefill_only and is_padded and self._has_state:
            return 0

        num_pages = self._count_pages(num_local_tokens, end)
        if end - num_local_tokens < min(self._block_size, MIN_LOAD_TOKENS) or num_pages > room:
            return 0

        loading = self._jobs.num_loading_pages
        if loading and num_pages + loading > min(room, pool_size // 2):
            return None

        # Remote prefills overlap, so small loads could keep a large one waiting forever.
        if loading and any(arrival < state.arrival for arrival in self._deferred):
            return None

        # vLLM cannot preempt a request that has loaded but not run, and reserves too few blocks for
        # its sparse groups. If such requests filled the pool, none of them could ever run.
        reserved = sum(self._reserved_pages.values())
        if reserved and reserved + self._count_prompt_pages(request, end) > pool_size // 2:
            return None
        return end - num_local_tokens

    def on_blocks_allocated(self, request: Request, num_external_tokens: int) -> None:
        name = request.request_id
        state = self._requests.get(name)
        if state is None:
            return

        state.num_loadable_tokens = state.num_device_tokens = state.next_save_tokens = 0
        state.num_tokens_at_start = None
        state.has_checked_adapter = False
        self._reserved_pages.pop(name, None)
        self._watched[name] = state
        if len(self._groups) > 1:
            self._drop_pending_blocks(state)
            state.checkpoints = CheckpointSelector(
                self._groups, request.num_prompt_tokens, state.is_prefill_only, self._is_speculative
            )

        end = state.num_local_tokens + num_external_tokens
        # A request that has loaded is admitted a second time.
        if self._write_back is not None and (
            num_external_tokens or not request.num_computed_tokens
        ):
            self._write_back.record_admission(request.num_tokens - end)
        if num_external_tokens > 0:
            self._reserved_pages[name] = self._count_prompt_pages(request, end)
            runs = self._find_blocks(state, self._missing_blocks(state.num_local_tokens, end))
            job = Job(state.sequence, list_pages(runs), end, waiting_request=name)
            self._pool.touch(job.pages)
            self._jobs.submit(job, {"type": "load"}, runs, self._steps.latest)

    def finish_request(self, request: Request) -> None:
        state = self._requests.pop(request.request_id, None)
        if state is None:
            return

        self._watched.pop(request.request_id, None)
        self._reserved_pages.pop(request.request_id, None)
        self._deferred.discard(state.arrival)
        state.sequence.session.cork()
        self._catch_up(state, is_finished=True)
        self._drop_pending_blocks(state)

        if self._write_back is not None and self._jobs.can_submit(state.sequence):
            blocks = _keep_cached(self._find_saved_blocks(state))
            if blocks:
                return self._write_back.add(state.sequence, request, blocks)
        state.sequence.send("finish")

    def on_step_output(self) -> set[str]:
        """Returns the requests whose loads have succeeded since the last step was scheduled."""
        if self._write_back is not None:
            self._write_back.slack.record_output(self._clock())
        session = self._client.session
        if session is None or not self._jobs.num_loading_pages:
            return set()

        def has_loaded(job: Job, reply: Message) -> bool:
            return job.waiting_request is not None and reply["num_tokens"] == job.num_tokens

        loaded = self._jobs.complete_early(session, has_loaded)
        return {job.waiting_request for job in loaded if job.waiting_request}

    def step(
        self,
        num_scheduled_tokens: Mapping[str, int],
        detached_checkpoints: Mapping[str, Mapping[int, int]] | None = None,
    ) -> LoadResults:
        """Collects finished jobs and saves the blocks that earlier steps have filled.

        Call this once vLLM has scheduled a step, and before it counts those tokens as computed.
        """
        results = LoadResults()
        if (session := self._client.session) is not None:
            session.cork()
            while session.replies:
                self._handle_reply(session.replies.popleft(), results)
        failed = self._jobs.abandon_failed()
        results.finished_requests.update(failed)
        results.failed_requests.update(failed)

        num_prefill_tokens = self._visit_requests(num_scheduled_tokens, detached_checkpoints or {})
        if num_scheduled_tokens:
            witness = self._requests.get(next(iter(num_scheduled_tokens)))
            self._steps.add(num_scheduled_tokens, witness and witness.request)
        if self._write_back is not None:
            self._write_back.step(sum(num_scheduled_tokens.values()), num_prefill_tokens)

        if session is not None:
            session.uncork()
        return results

    def _visit_requests(
        self, num_scheduled_tokens: Mapping[str, int], detached: Mapping[str, Mapping[int, int]]
    ) -> int:
        """Returns how many prompt tokens the admitted requests have left after this step."""
        number = self._steps.latest + 1
        for name in self._wake_ups.pop(number, ()):
            if state := self._requests.get(name):
                self._watched[name] = state

        num_prefill_tokens = 0
        for name, state in list(self._watched.items()):
            request = state.request
            step_end = request.num_computed_tokens + num_scheduled_tokens.get(name, 0)
            if step_end == 0:
                # The request was preempted, to free its blocks.
                self._drop_pending_blocks(state)
                del self._watched[name]
                continue

            self._save_new_blocks(state, is_finished=False)
            if name in num_scheduled_tokens:
                if state.num_tokens_at_start is None:
                    state.num_tokens_at_start = request.num_computed_tokens
                if state.checkpoints is not None:
                    self._hold_checkpoints(state, state.checkpoints, step_end, detached.get(name))
            num_prefill_tokens += max(request.num_tokens - step_end, 0)

            num_steps = state.next_save_tokens - step_end
            num_steps //= SPECULATIVE_TOKENS_PER_STEP if self._is_speculative else 1
            if num_steps > 1 and not state.pending_blocks and not state.is_prefill_only:
                del self._watched[name]
                self._wake_ups.setdefault(number + num_steps, []).append(name)
        return num_prefill_tokens

    def write_back_all(self) -> None:
        if self._write_back is not None:
            self._write_back.write_back_all()

    def release_blocks(self) -> list[str]:
        """Prepares for a reset of vLLM's cache, which preempts all running requests.

        Returns the requests that have loaded blocks but not run, which vLLM cannot preempt.
        """
        for state in self._watched.values():
            self._drop_pending_blocks(state)
        if self._write_back is not None:
            self._write_back.end_all()
        return list(self._reserved_pages)

    def stop_write_back(self) -> None:
        """Ends all idle sequences, and leaves vLLM's free queue alone from now on."""
        write_back, self._write_back = self._write_back, None
        if write_back is not None:
            write_back.close()

    def abandon(self) -> None:
        """Aborts the session and tracks no more requests. `step` still ends the pending jobs."""
        self._is_abandoned = True
        if (session := self._client.session) is not None:
            session.abort()

        watched, self._watched, self._requests = self._watched, {}, {}
        self._wake_ups.clear()
        self._reserved_pages.clear()
        self.stop_write_back()
        for state in watched.values():
            self._drop_pending_blocks(state)

    def _missing_blocks(self, start: int, end: int) -> list[range]:
        """Returns the blocks of each group that resuming at `end` needs beyond those at `start`."""
        needed = ((group.needed_blocks(end), group.block_size) for group in self._groups)
        return [range(max(blocks.start, start // size), blocks.stop) for blocks, size in needed]

    def _count_pages(self, start: int, end: int) -> int:
        num_pages = 0
        for group in self._groups:
            size = group.block_size
            first = max(end - group.reach, start) // size
            num_pages += len(group.tables) * max(math.ceil(end / size) - first, 0)
        return num_pages

    def _count_prompt_pages(self, request: Request, start: int) -> int:
        """Returns the pages that a request needs to compute its tokens from `start` in one step."""
        return self._uncached.num_pages + sum(
            len(group.tables)
            * (group.needed_blocks(request.num_tokens + 1).stop - group.needed_blocks(start).start)
            for group in self._groups
        )

    def _get_tables(self, state: _RequestState) -> BlockTables:
        tables: BlockTables = self._manager.get_blocks(state.request.request_id).blocks
        return tables

    def _find_blocks(self, state: _RequestState, indexes: Iterable[range]) -> list[BlockRun]:
        tables = self._get_tables(state)
        found = (find_blocks(self._groups, tables, *each) for each in enumerate(indexes))
        return list(itertools.chain.from_iterable(found))

    def _find_saved_blocks(self, state: _RequestState) -> BlockRun:
        """Returns the full-attention blocks that the request has offered, and still has."""
        num_tokens = min(self._count_written_tokens(state), state.num_saved_tokens)
        # After a preemption, later steps have written them again.
        self._steps.confirm(state.request)
        tables = self._get_tables(state)
        return slice_blocks(self._groups, tables, 0, 0, num_tokens // self._block_size)

    def _find_boundaries(self, state: _RequestState, num_tokens: int) -> tuple[int, int]:
        """Returns the prompt's last block boundary, and the last save point within `num_tokens`."""
        last_token = state.request.num_prompt_tokens - 1
        first = last_token - last_token % self._alignment
        return first, num_tokens - (num_tokens - first) % state.save_interval

    def _hold_checkpoints(
        self,
        state: _RequestState,
        selector: CheckpointSelector,
        step_end: int,
        detached_ids: Mapping[int, int] | None = None,
    ) -> None:
        first, last = self._find_boundaries(state, step_end)
        start = selector.num_scheduled_tokens
        boundaries = [each for each in {first, last} if each >= first and start < each <= step_end]
        if not boundaries and start >= state.request.num_prompt_tokens and not self._has_state:
            return

        # vLLM may have freed these pages already, but cannot reuse them before the next step.
        detached = {table: self._pool.blocks[each] for table, each in (detached_ids or {}).items()}
        self._hold(state, selector.select(self._get_tables(state), boundaries, step_end, detached))

    def _hold(self, state: _RequestState, runs: list[BlockRun]) -> None:
        self._pool.touch(list_pages(runs))
        state.pending_blocks += runs

    def _drop_pending_blocks(self, state: _RequestState) -> None:
        if state.pending_blocks:
            runs, state.pending_blocks = state.pending_blocks, []
            self._release(list_pages(runs))

    def _count_written_tokens(self, state: _RequestState) -> int:
        """Returns 0 until a step of the request has completed since it was last admitted."""
        request = state.request
        # vLLM counts tokens as computed when it schedules them, including speculative ones.
        num_written: int = request.num_computed_tokens - request.num_in_flight_tokens
        if state.num_tokens_at_start is None or num_written <= state.num_tokens_at_start:
            return 0
        return num_written

    def _catch_up(self, state: _RequestState, is_finished: bool) -> None:
        """Saves all of the output so far, and from now on each block."""
        end = min(self._count_written_tokens(state), state.request.num_tokens - 1)
        was_batched = state.save_interval != self._alignment
        state.save_interval, state.next_save_tokens = self._alignment, 0

        # vLLM may have freed the start of this window. The checkpoint before it then serves.
        first, last = self._find_boundaries(state, end)
        if was_batched and state.checkpoints is not None and last > first:
            self._hold(state, state.checkpoints.select(self._get_tables(state), [last], last, {}))
        self._save_new_blocks(state, is_finished)

    def _save_new_blocks(self, state: _RequestState, is_finished: bool) -> None:
        request = state.request
        num_written = self._count_written_tokens(state)
        if not num_written or num_written < state.next_save_tokens:
            return

        # vLLM reads an evicted adapter's files again in a request's first step.
        if not state.has_checked_adapter:
            state.has_checked_adapter = True
            state.sequence.has_modified_adapter |= self._engine_state.has_modified_files(
                request.lora_request
            )

        end = min(num_written, request.num_tokens - 1)
        is_hand_off = state.is_prefill_only and is_finished and end == request.num_prompt_tokens
        saves_partial_block = is_hand_off and end % self._uncached.alignment == 0
        if end >= request.num_prompt_tokens:
            state.next_save_tokens = self._find_boundaries(state, end)[1] + state.save_interval
        if not saves_partial_block:
            end -= end % self._block_size
            if end <= state.num_saved_tokens and not state.pending_blocks:
                return

        filled = self._take_filled_blocks(state, end) if state.pending_blocks else []
        if self._jobs.can_submit(state.sequence):
            start, stop = state.num_saved_tokens // self._block_size, -(-end // self._block_size)
            new = slice_blocks(self._groups, self._get_tables(state), 0, start, stop)
            partial = self._find_partial_blocks(state, end) if saves_partial_block else []
            self._submit_save(state, [new, *filled, *partial], end)
        if filled:
            self._release(list_pages(filled))

    def _take_filled_blocks(self, state: _RequestState, end: int) -> list[BlockRun]:
        runs = state.pending_blocks
        parts = [run.split(end // self._groups[run.group].block_size) for run in runs]
        state.pending_blocks = [tail for _, tail in parts if tail]
        return [head for head, _ in parts if head]

    def _find_partial_blocks(self, state: _RequestState, end: int) -> list[BlockRun]:
        """Returns the sparse blocks that a request which stopped at `end` has begun to fill."""
        # A step with draft tokens has advanced the recurrent states beyond `end`.
        is_state_exact = state.checkpoints and state.checkpoints.num_scheduled_tokens == end
        indexes = [range(0)] * len(self._groups)
        for number, group in enumerate(self._groups[1:], start=1):
            if is_state_exact or group.kind != "recurrent":
                indexes[number] = range(end // group.block_size, math.ceil(end / group.block_size))
        return self._find_blocks(state, indexes)

    def _submit_save(self, state: _RequestState, runs: list[BlockRun], end: int) -> None:
        if not (pages := list_pages(runs)):
            return

        request = state.request
        start = max(state.num_saved_tokens, request.num_prompt_tokens)
        message = {"type": "save", "output_tokens": request.all_token_ids[start:end]}
        self._steps.confirm(request)
        self._pool.touch(pages)
        self._jobs.submit(Job(state.sequence, pages, end), message, runs, self._steps.completed)

        if not state.num_saved_tokens and self._write_back is not None:
            self._write_back.replace_predecessors(request)
        state.num_saved_tokens = max(state.num_saved_tokens, end)

    def _flush(self, key: int) -> None:
        """Saves the blocks of an idle or running sequence for another worker."""
        if self._write_back is None or self._write_back.flush(key):
            return

        for name, state in self._requests.items():
            if state.sequence.id == key and self._jobs.can_submit(state.sequence):
                # The request may be migrating, and the other worker then follows its output.
                self._catch_up(state, is_finished=False)
                self._watched[name] = state

                run = self._find_saved_blocks(state)
                job = Job(state.sequence, list_pages([run]), len(run) * self._block_size)
                self._pool.touch(job.pages)
                message = {"type": "save", "save": "flush"}
                self._jobs.submit(job, message, [run], self._steps.completed)

    def _handle_reply(self, reply: Message, results: LoadResults) -> None:
        if reply["type"] == "done":
            self._complete_job(reply, results)
        elif reply["type"] == "flush":
            self._flush(reply["sequence"])
        elif reply["type"] == "pending":
            self._jobs.keep_alive(reply["job"])
        elif reply["type"] == "discard" and self._write_back is not None:
            self._write_back.discard(reply["sequence"])

    def _complete_job(self, reply: Message, results: LoadResults) -> None:
        job = self._jobs.complete(reply["job"])
        if job is None or job.waiting_request is None:
            return

        results.finished_requests.add(job.waiting_request)
        if reply["num_tokens"] == job.num_tokens:
            return

        # vLLM cannot keep part of a hybrid model's load, so the request tries a shorter one.
        results.failed_requests.add(job.waiting_request)
        if state := self._requests.get(job.waiting_request):
            state.num_failed_loads += 1
            state.num_loadable_tokens = reply["num_tokens"] if state.num_failed_loads == 1 else 0

    def _release_job(self, job: Job) -> None:
        if job.queue_place is not None and self._write_back is not None:
            self._write_back.release(job, job.queue_place)
        else:
            self._release(job.pages)

    def _release(self, pages: list[KVCacheBlock]) -> None:
        # vLLM evicts in the order of release, and the end of a prefix should go first.
        self._pool.free_blocks(reversed(pages))


def _keep_cached(run: BlockRun) -> BlockRun:
    """Returns the leading blocks that are in vLLM's prefix cache, which reuses others at once."""
    for table in range(len(run.tables)):
        hashes = [page.block_hash for page in run.tables[table]]
        if not all(hashes):
            run, _ = run.split(hashes.index(None))
    return run
