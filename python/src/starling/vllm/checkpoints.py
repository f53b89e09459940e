"""Selects the sparse blocks of a hybrid model's request that are worth saving.

A request gets a checkpoint at its prompt's last block boundary, wherever vLLM keeps one within the
prompt, and at intervals in its output. The node drops those that become obsolete.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from .groups import BlockRun, CacheGroup, find_blocks

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_utils import KVCacheBlock

    from .groups import BlockTables


class CheckpointSelector:
    """Returns each block at most once, so a request needs a new one whenever it is admitted."""

    def __init__(
        self,
        groups: Sequence[CacheGroup],
        num_prompt_tokens: int,
        is_prefill_only: bool,
        is_speculative: bool,
    ) -> None:
        self._groups = groups
        self._num_prompt_tokens = num_prompt_tokens
        self._is_prefill_only = is_prefill_only
        # Draft tokens can be rejected, so it is unknown where a state ends once decoding has begun.
        self._max_state_tokens = num_prompt_tokens if is_speculative else math.inf
        # The indexes of the blocks that were considered, by group.
        self._seen: list[set[int]] = [set() for _ in groups]
        self.num_scheduled_tokens = 0

    def select(
        self,
        tables: BlockTables,
        boundaries: Sequence[int],
        step_end: int,
        detached: Mapping[int, KVCacheBlock],
    ) -> list[BlockRun]:
        """Returns the blocks that are full after a step that was just scheduled.

        `boundaries` are the positions within `step_end` that get a checkpoint. `detached` has, by
        table, the pages of a checkpoint that is in no block table.
        """
        if self._is_prefill_only and step_end >= self._num_prompt_tokens:
            boundaries = [*boundaries, self._num_prompt_tokens]

        selected = []
        for number in range(1, len(self._groups)):
            selected += self._select_in_group(number, tables, boundaries, step_end, detached)
        self.num_scheduled_tokens = max(self.num_scheduled_tokens, step_end)
        return selected

    def _select_in_group(
        self,
        number: int,
        tables: BlockTables,
        boundaries: Sequence[int],
        step_end: int,
        detached: Mapping[int, KVCacheBlock],
    ) -> list[BlockRun]:
        group, seen = self._groups[number], self._seen[number]
        size = group.block_size
        filled = range(self.num_scheduled_tokens // size, step_end // size)
        runs: list[BlockRun] = []

        if group.kind == "recurrent":
            if step_end > self._max_state_tokens:
                return runs
            # A step leaves the state at its last token. A block before that can hold anything.
            indexes = set(_find_cached(group, tables, filled))
            if filled and step_end in boundaries and step_end % size == 0:
                indexes.add(filled[-1])
            runs = _find_detached(number, group, filled, detached)
        else:
            in_prompt = range(filled.start, min(filled.stop, self._num_prompt_tokens // size))
            indexes = set(_find_cached(group, tables, in_prompt))
            for boundary in boundaries:
                indexes.update(range(group.needed_blocks(boundary).start, boundary // size))

        runs = [run for run in runs if run.start not in indexes]
        runs += find_blocks(self._groups, tables, number, sorted(indexes - seen))
        seen |= indexes
        return runs


def _find_cached(group: CacheGroup, tables: BlockTables, indexes: range) -> Sequence[int]:
    """Returns those of `indexes` whose blocks vLLM keeps in its own prefix cache."""
    size = group.block_size
    cached: Sequence[int] = indexes
    for table in group.tables:
        pages = tables[table]
        cached = [at for at in cached if pages[at].block_hash_num_tokens == (at + 1) * size]
    return cached


def _find_detached(
    number: int, group: CacheGroup, indexes: range, detached: Mapping[int, KVCacheBlock]
) -> list[BlockRun]:
    """Returns a group's detached checkpoint if it is at the end of a block in `indexes`."""
    pages = [detached[table] for table in group.tables if table in detached]
    lengths = {page.block_hash_num_tokens or 0 for page in pages}
    if len(pages) < len(group.tables) or len(lengths) > 1:
        return []

    num_blocks, remainder = divmod(lengths.pop(), group.block_size)
    if remainder or num_blocks - 1 not in indexes:
        return []
    return [BlockRun(number, num_blocks - 1, [[page] for page in pages])]
