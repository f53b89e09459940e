"""Scheduler side of the connector: decides which blocks the node saves and loads.

A job holds a reference to its blocks, so that vLLM cannot reuse them while the node copies.

vLLM adds blocks to its prefix cache when it schedules them, so a request can be admitted with a hit
on blocks that are not written yet. Steps run in order, so a request saves nothing until one of its
own steps has completed since it was last admitted.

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
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from .client import Message, NodeClient, Session, logger

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.core.kv_cache_utils import KVCacheBlock
    from vllm.v1.request import Request

MAX_JOBS = 1024
# Added to the timeout for every pending block, so that a busy node does not look frozen.
SECONDS_PER_BLOCK = 0.01
# A killed node's socket can close slightly before the GPU driver has stopped its copies.
RELEASE_DELAY_SECONDS = 1.0


@dataclass
class LoadResults:
    """Loads that ended since the previous step."""

    finished_requests: set[str] = field(default_factory=set)
    # Finished requests that must give up their blocks and start over.
    failed_requests: set[str] = field(default_factory=set)
    # Blocks that were not loaded and can be recomputed in place.
    invalid_blocks: set[int] = field(default_factory=set)


@dataclass
class _RequestState:
    request: Request
    session: Session
    # The node's ID for the request.
    sequence: int
    # Length of the prefix that the node can load. Reset on first use: vLLM would otherwise retry a
    # failing load forever.
    num_loadable_blocks: int
    # Whether to also save the prompt's partial block, for a decode worker.
    is_prefill_only: bool
    num_local_blocks: int = 0
    num_saved_blocks: int = 0
    # `num_computed_tokens` at the end of the step that last admitted the request or began its load.
    num_tokens_at_start: int | None = None


@dataclass
class _Job:
    session: Session
    blocks: list[KVCacheBlock]
    # The request that waits for this load. None for a save.
    waiting_request: str | None
    deadline: float


class ConnectorScheduler:
    """Tracks the node's requests and their save and load jobs."""

    def __init__(
        self,
        client: NodeClient,
        manager: KVCacheManager,
        block_size: int,
        timeout_seconds: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._client = client
        self._manager = manager
        self._block_size = block_size
        self._timeout_seconds = timeout_seconds
        self._clock = clock
        self._requests: dict[str, _RequestState] = {}
        self._jobs: dict[int, _Job] = {}
        self._job_ids = itertools.count()
        self._abandoned_loads: list[_Job] = []

    @property
    def needs_step(self) -> bool:
        """Whether a later step will release blocks. A frozen node must not keep the engine busy."""
        return bool(self._jobs) or any(job.session.closed for job in self._abandoned_loads)

    @property
    def will_free_blocks(self) -> bool:
        """Whether a pending job holds the only reference to its last block."""
        return any(job.blocks[-1].ref_cnt == 1 for job in self._jobs.values())

    def add_request(self, request: Request) -> None:
        """Tracks a request if it came from the node. Any client can set `kv_transfer_params`."""
        session = self._client.session
        match request.kv_transfer_params:
            case {"starling": dict(params)} if session and params.get("session") == session.id:
                self._requests[request.request_id] = _RequestState(
                    request, session, params["sequence"], params["blocks"], params["prefill_only"]
                )

    def count_loadable_tokens(self, request: Request, num_local_tokens: int) -> int | None:
        """Returns None if the request should wait for other loads to finish."""
        state = self._requests.get(request.request_id)
        if state is None or not self._can_submit(state):
            return 0
        state.num_local_blocks = num_local_tokens // self._block_size
        # Abandoned loads keep their blocks, so leave enough room to recompute the prompt elsewhere.
        # The margin covers the prompt's partial block and vLLM's null block.
        pool_size: int = self._manager.block_pool.num_gpu_blocks
        room: int = pool_size - request.num_tokens // self._block_size - 2
        count = min(state.num_loadable_blocks - state.num_local_blocks, room)
        # The last token is always computed, to produce logits.
        num_tokens: int = min(count * self._block_size, request.num_tokens - 1 - num_local_tokens)
        # Less than a block is not worth the extra steps of a load.
        if num_tokens < self._block_size:
            return 0
        loading = sum(len(job.blocks) for job in self._jobs.values() if job.waiting_request)
        if loading and count + loading > min(room, pool_size // 2):
            return None
        return num_tokens

    def on_blocks_allocated(self, request: Request, num_external_tokens: int) -> None:
        state = self._requests.get(request.request_id)
        if state is None:
            return

        state.num_loadable_blocks = 0
        state.num_tokens_at_start = None
        if num_external_tokens > 0:
            first = state.num_local_blocks
            end = first + math.ceil(num_external_tokens / self._block_size)
            self._submit(state, {"type": "load"}, first, end)

    def finish_request(self, request: Request) -> None:
        state = self._requests.pop(request.request_id, None)
        if state is not None:
            self._save_new_blocks(state)
            state.session.send({"type": "finish", "sequence": state.sequence})

    def step(self) -> LoadResults:
        """Collects finished jobs and saves the blocks that earlier steps have filled."""
        results = LoadResults()
        now = self._clock()
        if (session := self._client.session) is not None:
            session.flush()
            while session.replies:
                self._complete_job(session.replies.popleft(), results)
        self._abandon_failed_jobs(now, results)
        self._release_abandoned_loads(now)

        for state in self._requests.values():
            if state.num_tokens_at_start is None:
                state.num_tokens_at_start = state.request.num_computed_tokens
            self._save_new_blocks(state)
        return results

    def _can_submit(self, state: _RequestState) -> bool:
        return state.session.is_active and len(self._jobs) < MAX_JOBS

    def _save_new_blocks(self, state: _RequestState) -> None:
        request = state.request
        # vLLM counts tokens as computed when it schedules them, including speculative ones.
        num_written = request.num_computed_tokens - request.num_in_flight_tokens
        if state.num_tokens_at_start is None or num_written <= state.num_tokens_at_start:
            return

        num_to_save = min(num_written, request.num_tokens - 1)
        if not (state.is_prefill_only and num_to_save == request.num_prompt_tokens):
            num_to_save -= num_to_save % self._block_size
        end = math.ceil(num_to_save / self._block_size)
        first = state.num_saved_blocks
        if end <= first or not self._can_submit(state):
            return

        output_start = max(first * self._block_size, request.num_prompt_tokens)
        output = request.all_token_ids[output_start:num_to_save]
        self._submit(state, {"type": "save", "output_tokens": output}, first, end)
        state.num_saved_blocks = end

    def _submit(self, state: _RequestState, message: Message, first: int, end: int) -> None:
        request_id = state.request.request_id
        blocks = list(self._manager.get_blocks(request_id).blocks[0][first:end])
        self._manager.block_pool.touch(blocks)
        job_id = next(self._job_ids)
        waiting_request = request_id if message["type"] == "load" else None
        backlog = len(blocks) + sum(len(job.blocks) for job in self._jobs.values())
        deadline = self._clock() + self._timeout_seconds + backlog * SECONDS_PER_BLOCK
        self._jobs[job_id] = _Job(state.session, blocks, waiting_request, deadline)
        block_ids = [block.block_id for block in blocks]
        message.update(job=job_id, sequence=state.sequence, first_block=first, block_ids=block_ids)
        state.session.send(message)

    def _complete_job(self, reply: Message, results: LoadResults) -> None:
        job = self._jobs.pop(reply["job"], None)
        if job is None:
            return
        if job.waiting_request is not None:
            results.finished_requests.add(job.waiting_request)
            missing = job.blocks[reply["num_loaded"] :]
            results.invalid_blocks.update(block.block_id for block in missing)
        self._release(job)

    def _abandon_failed_jobs(self, now: float, results: LoadResults) -> None:
        for job_id, job in list(self._jobs.items()):
            if job.session.is_active:
                if now < job.deadline:
                    continue
                logger.warning("Starling: the node timed out; serving without it until it responds")
                job.session.abort()
            del self._jobs[job_id]
            if job.waiting_request is None:
                self._release(job)
            else:
                results.finished_requests.add(job.waiting_request)
                results.failed_requests.add(job.waiting_request)
                job.deadline = math.inf
                self._abandoned_loads.append(job)

    def _release_abandoned_loads(self, now: float) -> None:
        remaining = []
        for job in self._abandoned_loads:
            if job.session.closed:
                job.deadline = min(job.deadline, now + RELEASE_DELAY_SECONDS)
            if now < job.deadline:
                remaining.append(job)
            else:
                self._release(job)
        self._abandoned_loads = remaining

    def _release(self, job: _Job) -> None:
        # vLLM evicts in the order of release, and the end of a prefix should go first.
        self._manager.block_pool.free_blocks(reversed(job.blocks))
