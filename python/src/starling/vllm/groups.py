"""Cache groups: which blocks a sequence needs in order to resume.

`kv/src/groups.rs` defines the terms, and has the node's side of these rules.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from starling.connector.errors import UnsupportedEngineError

if TYPE_CHECKING:
    from vllm.v1.core.kv_cache_utils import KVCacheBlock

    # A request's block table in each of vLLM's groups.
    BlockTables = Sequence[Sequence[KVCacheBlock]]

Kind = Literal["full", "sliding_window", "recurrent"]

# The three rules for a hit that the node and the routers know.
KINDS_BY_MANAGER: dict[str, Kind] = {
    "FullAttentionManager": "full",
    "SlidingWindowManager": "sliding_window",
    "MambaManager": "recurrent",
}
# Longer than any window.
_LONG_SEQUENCE = 1 << 40


@dataclass
class CacheGroup:
    """All of vLLM's KV cache groups that follow one rule. How vLLM splits them does not matter."""

    kind: Kind
    block_size: int
    # The number of earlier tokens whose blocks a token reads.
    reach: int
    # vLLM's IDs of the groups.
    tables: list[int] = field(default_factory=list)

    def needed_blocks(self, num_tokens: int) -> range:
        """Returns the indexes of the blocks that are needed to resume after `num_tokens`."""
        first = max(num_tokens - self.reach, 0) // self.block_size
        return range(first, math.ceil(num_tokens / self.block_size))

    def describe(self) -> dict[str, Any]:
        sparse = {
            "full": None,
            "sliding_window": {"sliding_window": self.reach + 1},
            "recurrent": "recurrent",
        }
        return {"sparse": sparse[self.kind], "block_size": self.block_size}


@dataclass(slots=True)
class BlockRun:
    """Consecutive blocks of a request in one group. Each has a page in each of the group's tables.

    The scheduler's thread paces the engine, so blocks are handled in slices, not one by one.
    """

    group: int
    start: int
    tables: list[Sequence[KVCacheBlock]]

    def __len__(self) -> int:
        return len(self.tables[0])

    def split(self, index: int) -> tuple[BlockRun, BlockRun]:
        """Returns the blocks before `index`, and the others. Either part can be empty."""
        count = max(index - self.start, 0)
        head = BlockRun(self.group, self.start, [pages[:count] for pages in self.tables])
        tail = BlockRun(self.group, self.start + count, [pages[count:] for pages in self.tables])
        return head, tail


def list_pages(runs: Iterable[BlockRun]) -> list[KVCacheBlock]:
    pages: list[KVCacheBlock] = []
    for run in runs:
        for table in run.tables:
            pages += table
    return pages


@dataclass(frozen=True)
class UncachedGroups:
    """The groups that vLLM leaves out of its prefix cache, and that are never saved.

    At a block boundary, a compressor's ring buffer is empty, and vLLM recomputes a replayed window.
    A sequence can resume nowhere else.
    """

    # The number of tokens of which a hit is a multiple.
    alignment: int = 1
    # The most pages that a request has in these groups.
    num_pages: int = 0

    @classmethod
    def find(cls, managers: Sequence[Any], cached_tables: Sequence[int]) -> UncachedGroups:
        uncached = [each for table, each in enumerate(managers) if table not in cached_tables]
        if not uncached:
            return cls()

        # A ring buffer has one page, and states no limit.
        limits = (each.max_admission_blocks_per_request or 1 for each in uncached)
        return cls(math.lcm(*(each.block_size for each in managers)), sum(limits))


def find_kind(manager_class: type) -> Kind:
    """A subclass follows the rule of its base class unless it has methods of its own."""
    for base in manager_class.__mro__:
        if base.__name__ in KINDS_BY_MANAGER:
            return KINDS_BY_MANAGER[base.__name__]
        if any(inspect.isroutine(each) for key, each in vars(base).items() if key != "__init__"):
            break

    name = manager_class.__name__
    remedy = "; pass --disable-hybrid-kv-cache-manager" if "ChunkedLocal" in name else ""
    raise UnsupportedEngineError(f"KV caches of vLLM's {name} are not supported{remedy}")


def check_policies(policies: Sequence[tuple[type, int]]) -> None:
    """Checks the manager's class and the block size of each group in vLLM's prefix cache."""
    full_sizes = {size for manager_class, size in policies if find_kind(manager_class) == "full"}
    if not full_sizes:
        raise UnsupportedEngineError("models without a full-attention layer are not supported")

    for _, size in policies:
        smaller, *_, larger = sorted([*full_sizes, size])
        if len(full_sizes) > 1 or larger % smaller:
            raise UnsupportedEngineError(
                f"KV cache groups with block sizes {smaller} and {larger} are not supported"
            )


def combine_groups(managers: Sequence[Any], cached_tables: Sequence[int]) -> list[CacheGroup]:
    """Returns the full-attention group, then the sparse groups, given vLLM's per-group managers."""
    groups: dict[tuple[int, int, Kind], CacheGroup] = {}
    for table in cached_tables:
        manager = managers[table]
        # Unlike the model's window, this includes what vLLM retains for a draft model.
        reach = _LONG_SEQUENCE - manager.get_num_skipped_tokens(_LONG_SEQUENCE)
        group = CacheGroup(find_kind(type(manager)), manager.block_size, reach)
        groups.setdefault((-reach, group.block_size, group.kind), group).tables.append(table)

    return [groups[key] for key in sorted(groups)]


def slice_blocks(
    groups: Sequence[CacheGroup], tables: BlockTables, group: int, start: int, stop: int
) -> BlockRun:
    """Returns blocks that the request is known to have, as it has all full-attention blocks."""
    return BlockRun(group, start, [tables[table][start:stop] for table in groups[group].tables])


def find_blocks(
    groups: Sequence[CacheGroup], tables: BlockTables, group: int, indexes: Iterable[int]
) -> list[BlockRun]:
    """Returns the blocks at ascending `indexes`, except those that vLLM has skipped or freed."""
    for table in groups[group].tables:
        pages = tables[table]
        indexes = [index for index in indexes if not pages[index].is_null]
    return [slice_blocks(groups, tables, group, *span) for span in find_spans(list(indexes))]


def find_spans(indexes: Sequence[int]) -> list[tuple[int, int]]:
    """Returns the start and the stop of each span of consecutive numbers in ascending `indexes`."""
    if not indexes:
        return []
    if indexes[-1] - indexes[0] == len(indexes) - 1:
        return [(indexes[0], indexes[-1] + 1)]

    middle = len(indexes) // 2
    left, right = find_spans(indexes[:middle]), find_spans(indexes[middle:])
    if left[-1][1] == right[0][0]:
        right[0] = (left.pop()[0], right[0][1])
    return left + right
