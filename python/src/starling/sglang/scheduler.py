"""Decides which pages the node saves and loads.

A request saves its pages when they enter SGLang's radix tree: after each prefill chunk, and when it
ends. The save locks their path in the tree. A load uses SGLang's prefetch, which allocates pages,
holds the request back, and adds the pages to the tree if the load succeeds.

Every rank runs its own scheduler, and all must allocate, lock and reduce in the same order. So no
decision here may depend on the node, except through a reduction. The other ranks report success at
once, and SGLang's reductions take the minimum.
"""

from __future__ import annotations

import time
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

import msgspec
import torch
from sglang.srt.mem_cache.radix_cache import RadixKey
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import (
    UnifiedCacheLinkerWrapper,
    _ExternalCachePrefetch,
    _PendingOffload,
)

from starling.connector.client import POLL_INTERVAL_SECONDS, logger

from .jobs import Job, RequestParams, Sequence

if TYPE_CHECKING:
    from .connector import Connector

# Loads leave this part of the pool to the running requests, because SGLang cannot preempt a load.
HEADROOM = 1 / 16
# Bounds `wait_for_jobs`. All ranks count alike, which they could not do with a clock.
MAX_IDLE_POLLS = 10_000
# SGLang does not release a request that finishes without pages, so all are checked this often.
SWEEP_INTERVAL_STEPS = 256
# SGLang's salt for a prompt in which any token may depend on a later image.
WHOLE_PROMPT_SALT = "sglang-mm-v1:"


class ConnectorScheduler(UnifiedCacheLinkerWrapper):
    def __init__(self, cache: Any, linker: Any, connector: Connector) -> None:
        linker.prefetch_async_lookup = False
        super().__init__(cache, linker)
        # Jobs have their own timeouts.
        cache.prefetch_stop_policy = "wait_complete"
        # The tree would hash every page and offer it once, but the node may evict it later.
        cache.tree_core.enable_external_cache_linker = False

        self._connector = connector
        self._jobs = connector.jobs
        self._page_size: int = cache.page_size
        # These two are keyed by SGLang's requests, in the order of arrival.
        self._sequences: dict[Any, Sequence] = {}
        self._waiting_loads: dict[Any, Sequence] = {}
        # The requests that have not ended, by ID.
        self._active: dict[str, Any] = {}
        self._ended: list[Any] = []
        self._num_steps = 0
        self._new_jobs: list[Job] = []
        # Counts only the steps that submit jobs, and selects the GPU event.
        self._step = 0

    def prefetch(self, request: Any) -> None:
        """Called when a request is queued, and again after each retraction."""
        fields = (request.sampling_params.custom_params or {}).pop("starling", None)
        try:
            params = msgspec.convert(fields, RequestParams)
        except msgspec.ValidationError:
            return

        # If SGLang expanded media to another length, the node's hashes name other pages.
        if params.num_prompt_tokens not in (None, len(request.origin_input_ids)):
            return
        if request.session is not None or (request.cache_salt or "").startswith(WHOLE_PROMPT_SALT):
            return

        sequence = Sequence(params, has_adapter=request.lora_id is not None)
        self._sequences[request] = sequence
        # SGLang reuses an ID only once its request has finished.
        self._end_request(request.rid)
        self._active[request.rid] = request
        if params.num_tokens > 0:
            request.init_next_round_input(self.cache, cow_mamba=False)
            self._waiting_loads[request] = sequence

    def release_request(self, handle: Any) -> None:
        """Called before the request's last pages enter the tree."""
        super().release_request(handle)
        self._end_request(handle.rid)

    def save_new_pages(self, request: Any) -> None:
        if (sequence := self._sequences.get(request)) is None:
            return

        num_prompt_tokens = len(request.origin_input_ids)
        num_computed = num_prompt_tokens + max(len(request.output_ids) - 1, 0)
        slots = self.cache.path_device_indices(request.last_node)
        start = sequence.num_saved_pages * self._page_size
        end = min(len(slots), num_computed) // self._page_size * self._page_size
        if end <= start:
            return

        output = list(request.full_untruncated_fill_ids[max(start, num_prompt_tokens) : end])
        page_ids = self._read_page_ids(slots[start:end])
        job = Job("save", sequence, sequence.num_saved_pages, page_ids, output)
        sequence.num_saved_pages = job.end_page
        self._new_jobs.append(job)

        node = request.last_node
        lock = self.cache.inc_lock_ref(node).to_dec_params()
        self.pending_offloads.append(_PendingOffload(node, lock, [], time.perf_counter()))
        self.cache_linker.saves.append(job.result)

    def step(self) -> None:
        """Called before SGLang schedules a batch, the only time at which pages can be taken."""
        self._num_steps += 1
        if self._num_steps % SWEEP_INTERVAL_STEPS == 0:
            for request in [each for each in self._active.values() if each.finished()]:
                self._end_request(request.rid)

        if self._jobs is not None:
            self._jobs.poll()
        self._start_loads()
        if self._new_jobs or self.prefetches:
            self._submit_jobs()

        ended, self._ended = self._ended, []
        for request in ended:
            sequence = self._sequences.pop(request)
            if self._jobs is not None:
                self._jobs.finish(sequence)

    def wait_for_jobs(self) -> None:
        self._waiting_loads.clear()
        for _ in range(MAX_IDLE_POLLS):
            if not (self.pending_offloads or self.prefetches):
                return
            self.cache.check_hicache_events()
            time.sleep(POLL_INTERVAL_SECONDS)

    def close(self) -> None:
        if self._jobs is not None:
            self._jobs.abort()
        super().close()

    def _end_request(self, request_id: str) -> None:
        """The node is notified in the next step, after the request's last save."""
        if (request := self._active.pop(request_id, None)) is not None:
            self._waiting_loads.pop(request, None)
            self._ended.append(request)

    def _start_loads(self) -> None:
        allocator = self.cache.token_to_kv_pool_allocator
        headroom = int(allocator.size * HEADROOM)

        for request, sequence in list(self._waiting_loads.items()):
            num_missing = sequence.params.num_tokens - request.prefix_len
            if num_missing > 0 and not (request.kv.holds_kv or request.finished()):
                room = allocator.available_size() + self.cache.evictable_size() - headroom
                # SGLang has no room to compute this prompt either.
                if room < min(num_missing, allocator.size - headroom):
                    return
                self._start_load(request, sequence, room)
            del self._waiting_loads[request]

    def _start_load(self, request: Any, sequence: Sequence, room: int) -> None:
        request.init_next_round_input(self.cache, cow_mamba=False)
        tokens = request.full_untruncated_fill_ids
        start = request.prefix_len
        end = min(sequence.params.num_tokens, start + room, len(tokens) - 1)
        if (num_pages := (end - start) // self._page_size) <= 0:
            return

        handle = request.cache_request_handle
        self.prefetches[handle] = load = _ExternalCachePrefetch(
            key=RadixKey.from_req(request, tokens[:end]),
            # Only their number is used.
            hashes=[""] * num_pages,
            device_hit_len=start,
            anchor_node_id=request.last_node,
            anchor_lock=self.cache.inc_lock_ref(request.last_node).to_dec_params(),
            req=request,
            lookup_future=None,
            component_transfers=[],
        )
        self._start_prefetch_load(handle, load, num_pages, [], submit=lambda _: Future())

        if not load.discard:
            # SGLang would reuse the pages of a canceled future while the node writes them.
            load.load_future.set_running_or_notify_cancel()
            [(_, transfer)] = load.component_transfers
            page_ids = self._read_page_ids(transfer.device_indices)
            first = start // self._page_size
            self._new_jobs.append(Job("load", sequence, first, page_ids, result=load.load_future))

    def _read_page_ids(self, slots: torch.Tensor) -> list[int]:
        return [slot // self._page_size for slot in slots[:: self._page_size].tolist()]

    def _submit_jobs(self) -> None:
        jobs, self._new_jobs = self._new_jobs, []
        if jobs:
            self._step += 1
            self._connector.record_step(self._step)

        # Also a barrier: the node must not wait for an event before its rank has recorded it.
        digest = hash(tuple(tuple(job.page_ids) for job in jobs)) >> 1
        votes = torch.tensor(
            [digest, -digest, self._jobs is None or self._jobs.is_connected], device="cpu"
        )
        self.cache._all_reduce_attn_groups(votes, torch.distributed.ReduceOp.MIN)
        lowest, negated_highest, is_connected = votes.tolist()

        if lowest != -negated_highest:
            logger.error("Starling: the ranks chose different pages, so these are not copied")
            for job in jobs:
                job.sequence.has_gap = True

        for job in jobs:
            if self._jobs is None:
                job.result.set_result(True)
            else:
                self._jobs.submit(job, self._step)

        if not is_connected:
            # The requests recompute their prompts in other pages.
            for handle in self.prefetches:
                self._cancel_prefetch(handle)
