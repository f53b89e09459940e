"""Makes the device a write-back cache above the node's host memory, so that a block is held once.

The node evicts its copies of the device's blocks first. A finished request therefore stays *idle*
here, with its blocks in vLLM's free queue. They are *dirty* until they have been saved again, which
must happen before an allocation reaches them. Saving only near the front of the queue is not
enough, because one admission can take more blocks than any reserve: that request waits.

Only full-attention blocks are written back. A hybrid model's checkpoints are saved at once.
"""

from __future__ import annotations

import functools
import itertools
import math
import weakref
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from .groups import GroupBlock, list_pages

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_utils import KVCacheBlock
    from vllm.v1.request import Request

# One in this many of the device's blocks is kept ready for allocation. Routers assume the same.
RESERVE_FRACTION = 8
# Older sequences are written back.
MAX_IDLE_SEQUENCES = 256
# A chat template may change this much of a prompt's end in the next turn. With more, another
# session's short message after the same system prompt would pass for that turn.
MAX_REWRITTEN_TOKENS = 16
MAX_SLACK_SECONDS = 0.1

State = TypeVar("State")


@dataclass
class IdleSequence(Generic[State]):
    state: State
    blocks: list[GroupBlock]
    # A request that has this block, as an index and a hash, continues the sequence.
    anchor: tuple[int, object]
    # By block ID.
    hashes: dict[int, object] = field(init=False)

    def __post_init__(self) -> None:
        self.hashes = {page.block_id: page.block_hash for page in list_pages(self.blocks)}

    def is_continued_by(self, request: Request) -> bool:
        index, block_hash = self.anchor
        return index < len(request.block_hashes) and request.block_hashes[index] == block_hash

    def find_intact_blocks(self) -> list[GroupBlock]:
        """Returns the blocks of which no page has been evicted."""
        # An equal hash in another object belongs to a step that may not have run yet.
        evicted = {
            block.index
            for block in self.blocks
            for page in block.pages
            if page.block_hash is not self.hashes[page.block_id]
        }
        return [block for block in self.blocks if block.index not in evicted]


class IdleSequences(Generic[State]):
    """The idle sequences by the node's ID, in the order in which vLLM would evict them."""

    def __init__(self, pool: BlockPool, block_size: int) -> None:
        self.reserve: int = pool.num_gpu_blocks // RESERVE_FRACTION
        self._pool = pool
        self._block_size = block_size
        self._sequences: dict[int, IdleSequence[State]] = {}
        # By block ID.
        self._num_holders: Counter[int] = Counter()

    def __len__(self) -> int:
        return len(self._sequences)

    def add(self, key: int, state: State, request: Request, blocks: list[GroupBlock]) -> None:
        num_tokens = min(request.num_prompt_tokens, len(blocks) * self._block_size)
        index = max((num_tokens - MAX_REWRITTEN_TOKENS) // self._pool.hash_block_size - 1, 0)
        self._sequences[key] = IdleSequence(state, blocks, (index, request.block_hashes[index]))
        self._num_holders.update(self._sequences[key].hashes.keys())

    def oldest(self) -> int:
        return next(iter(self._sequences))

    def oldest_state(self) -> State:
        return next(iter(self._sequences.values())).state

    def get(self, key: int) -> IdleSequence[State] | None:
        return self._sequences.get(key)

    def move_to_end(self, key: int) -> None:
        self._sequences[key] = self._sequences.pop(key)

    def pop(self, key: int) -> IdleSequence[State]:
        sequence = self._sequences.pop(key)
        for block_id in sequence.hashes:
            if (count := self._num_holders.pop(block_id)) > 1:
                self._num_holders[block_id] = count - 1
        return sequence

    def find_predecessors(self, request: Request) -> list[int]:
        return [key for key, each in self._sequences.items() if each.is_continued_by(request)]

    def count_clean(self, limit: int) -> int:
        """Returns how many pages vLLM allocates before a dirty one; `limit` if there is none."""
        page = self._pool.free_block_queue.fake_free_list_head
        for count in range(limit if self._sequences else 0):
            page = page.next_free_block
            if page.next_free_block is None:
                break
            if page.block_id in self._num_holders:
                return count
        return limit

    def select_unused(self, pages: Sequence[KVCacheBlock]) -> list[KVCacheBlock]:
        """Returns those of `pages` that neither a request nor an idle sequence has."""
        return [
            page for page in pages if not page.ref_cnt and page.block_id not in self._num_holders
        ]

    def evict_first(self, pages: Sequence[KVCacheBlock]) -> None:
        """Moves a sequence's unused pages to the front of the free queue, the last one first."""
        unused = self.select_unused(pages)[::-1]
        # From 0.36. Unlike the fallback, it leaves empty pages in front.
        if hasattr(self._pool, "deprioritize_blocks"):
            self._pool.deprioritize_blocks(unused)
            return

        for page in unused:
            self._pool.free_block_queue.remove(page)
        self._pool.free_block_queue.prepend_n(unused)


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
