"""The finished requests whose blocks only the device has. See `write_back.py`."""

from __future__ import annotations

import operator
from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from .free_queue import FreeQueueCursor, Place
from .groups import BlockRun, find_spans, list_pages
from .job_table import NodeSequence

if TYPE_CHECKING:
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_utils import KVCacheBlock
    from vllm.v1.request import Request

# A chat template may change this much of a prompt's end in the next turn. With more, another
# session's short message after the same system prompt would pass for that turn.
MAX_REWRITTEN_TOKENS = 16


@dataclass(slots=True, eq=False)
class IdleSequence:
    sequence: NodeSequence
    blocks: BlockRun
    # The hash that each page had when the request finished, in the order of `list_pages`.
    hashes: list[object]
    # A request that has the block with this hash continues the sequence.
    anchor: object
    # Whether another idle sequence had the page before, by block ID.
    shared_ids: frozenset[int]

    def find_intact_blocks(self) -> list[BlockRun]:
        """Returns the blocks of which no page has been evicted."""
        # An equal hash in another object belongs to a step that may not have run yet.
        current = [page.block_hash for page in list_pages([self.blocks])]
        if all(map(operator.is_, current, self.hashes)):
            return [self.blocks]

        count, tables = len(self.blocks), self.blocks.tables
        evicted = {at % count for at, each in enumerate(current) if each is not self.hashes[at]}
        spans = find_spans([index for index in range(count) if index not in evicted])
        return [BlockRun(0, start, [each[start:stop] for each in tables]) for start, stop in spans]


class IdleSequences:
    """The idle sequences, and the place of their pages in the free queue."""

    def __init__(self, pool: BlockPool, block_size: int) -> None:
        # By the node's ID, oldest first.
        self.sequences: OrderedDict[int, IdleSequence] = OrderedDict()
        # Sequences to write back wherever the cursor is, the last one first. Running requests have
        # outrun the write-backs and taken some of their pages, or the engine is going to sleep.
        self.overdue: list[int] = []
        self.cursor = FreeQueueCursor(pool.free_block_queue, pool.num_gpu_blocks, self._on_overrun)
        self._pool = pool
        self._block_size = block_size
        self._by_anchor: dict[object, list[int]] = {}
        # By block ID, the ID of the sequence that had the page last, whose end has set the page's
        # place in the queue. An entry outlives its sequence, because the node reuses no ID.
        self._owners = [-1] * pool.num_gpu_blocks

    def add(self, sequence: NodeSequence, request: Request, blocks: BlockRun) -> list[IdleSequence]:
        """Removes and returns the older sequences of which the new one has every block."""
        pages = list_pages([blocks])
        key, owners, sequences = sequence.id, self._owners, self.sequences
        previous = {owners[page.block_id] for page in pages} & sequences.keys()
        shared_ids = frozenset(
            [page.block_id for page in pages if owners[page.block_id] in previous]
            if previous
            else ()
        )
        for page in pages:
            owners[page.block_id] = key

        num_tokens = min(request.num_prompt_tokens, len(blocks) * self._block_size)
        index = max((num_tokens - MAX_REWRITTEN_TOKENS) // self._pool.hash_block_size - 1, 0)
        anchor = request.block_hashes[index]
        hashes = [page.block_hash for page in pages]
        sequences[key] = IdleSequence(sequence, blocks, hashes, anchor, shared_ids)
        self._by_anchor.setdefault(anchor, []).append(key)

        # The cursor would never meet these.
        return [self.pop(other) for other in previous if self._is_covered(sequences[other], key)]

    def _is_covered(self, idle: IdleSequence, key: int) -> bool:
        last_page = idle.blocks.tables[-1][-1]
        return self._owners[last_page.block_id] == key and last_page.block_hash is idle.hashes[-1]

    def pop(self, key: int) -> IdleSequence:
        idle = self.sequences.pop(key)
        siblings = self._by_anchor[idle.anchor]
        siblings.remove(key)
        if not siblings:
            del self._by_anchor[idle.anchor]
        return idle

    def find_predecessors(self, request: Request) -> list[int]:
        anchors = filter(self._by_anchor.__contains__, request.block_hashes)
        return [key for anchor in anchors for key in self._by_anchor[anchor]]

    def find_next_dirty(self, limit: int) -> int | None:
        """Advances the cursor by up to `limit` pages. Returns the sequence that stops it."""
        owners, sequences = self._owners, self.sequences
        page = self.cursor.advance(limit, lambda block_id: owners[block_id] in sequences)
        return None if page is None else owners[page.block_id]

    def release_written(self, key: int, pages: Sequence[KVCacheBlock], place: Place) -> None:
        """Ends the references of a write-back, and restores the order of eviction."""
        owners = self._owners
        clean, shared = [], []
        # The end of a prefix goes first, as when vLLM frees a request.
        for page in reversed(pages):
            if page.ref_cnt == 1 and owners[page.block_id] == key and page.block_hash is not None:
                page.ref_cnt = 0
                clean.append(page)
            else:
                shared.append(page)

        self.cursor.insert(clean, place)
        if shared:
            self._pool.free_blocks(shared)

    def evict_first(self, idle: IdleSequence) -> None:
        """Moves the pages that only `idle` has ahead of all cached ones, the last one first."""
        key, owners = idle.sequence.id, self._owners
        pages = reversed(list_pages(idle.find_intact_blocks()))
        owned = (page for page in pages if owners[page.block_id] == key)
        self._pool.deprioritize_blocks(
            [page for page in owned if page.block_id not in idle.shared_ids]
        )

    def forget_owners(self) -> None:
        """Call this once the sequences of a session are gone: a restarted node restarts its IDs."""
        self._owners[:] = [-1] * len(self._owners)

    def _on_overrun(self, pages: Sequence[KVCacheBlock]) -> None:
        self.overdue += {self._owners[page.block_id] for page in pages} & self.sequences.keys()
