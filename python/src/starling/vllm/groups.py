"""Cache groups: which blocks a sequence needs in order to resume, and which to save for that.

See "KV blocks" in ARCHITECTURE.md. `kv/src/groups.rs` has the node's side of these rules.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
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
class GroupBlock:
    """One block of a request, which has a page in each of its group's tables."""

    group: int
    index: int
    pages: list[KVCacheBlock]


def list_pages(blocks: Iterable[GroupBlock]) -> list[KVCacheBlock]:
    return [page for block in blocks for page in block.pages]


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


def find_blocks(
    groups: Sequence[CacheGroup], tables: BlockTables, group: int, indexes: range
) -> Iterator[GroupBlock]:
    """Yields the blocks of `group` at `indexes`, except those that vLLM has skipped or freed."""
    for index in indexes:
        pages = [tables[table][index] for table in groups[group].tables]
        if not any(page.is_null for page in pages):
            yield GroupBlock(group, index, pages)


class CheckpointSelector:
    """Selects the sparse blocks of one request that are worth saving.

    Those are the blocks that vLLM keeps in its own prefix cache, and all that are needed to resume
    at the prompt's last block boundary, at its end or at a later boundary. The node drops those
    that become obsolete.
    """

    def __init__(
        self, groups: Sequence[CacheGroup], num_prompt_tokens: int, is_speculative: bool
    ) -> None:
        alignment = math.lcm(*(group.block_size for group in groups))
        self._groups = groups
        self._alignment = alignment
        self._num_prompt_tokens = num_prompt_tokens
        self._last_prompt_boundary = (num_prompt_tokens - 1) // alignment * alignment
        # Draft tokens can be rejected, so it is unknown where a state ends once decoding has begun.
        self._max_state_tokens = num_prompt_tokens if is_speculative else math.inf
        self.num_scheduled_tokens = 0

    def select(
        self, tables: BlockTables, step_end: int, detached: Mapping[int, KVCacheBlock]
    ) -> list[GroupBlock]:
        """Returns the blocks that are full after a step that was just scheduled, each once.

        `detached` has, by table, the pages of a checkpoint that is in no block table.
        """
        selected = []
        for number, group in enumerate(self._groups[1:], start=1):
            size = group.block_size
            indexes = range(self.num_scheduled_tokens // size, step_end // size)
            blocks = [
                *self._find_detached_block(number, indexes, detached),
                *find_blocks(self._groups, tables, number, indexes),
            ]
            useful = {each.index: each for each in blocks if self._is_useful(group, each, step_end)}
            selected += [useful[index] for index in sorted(useful)]

        self.num_scheduled_tokens = max(self.num_scheduled_tokens, step_end)
        return selected

    def _find_detached_block(
        self, number: int, indexes: range, detached: Mapping[int, KVCacheBlock]
    ) -> Iterator[GroupBlock]:
        """Yields a group's detached checkpoint if it is at the end of a block in `indexes`."""
        group = self._groups[number]
        if all(table in detached for table in group.tables):
            pages = [detached[table] for table in group.tables]
            num_blocks, remainder = divmod(pages[0].block_hash_num_tokens or 0, group.block_size)
            if remainder == 0 and num_blocks - 1 in indexes:
                yield GroupBlock(number, num_blocks - 1, pages)

    def _is_useful(self, group: CacheGroup, block: GroupBlock, step_end: int) -> bool:
        end = (block.index + 1) * group.block_size
        is_cached = all(page.block_hash_num_tokens == end for page in block.pages)

        # A short window of small blocks, such as a compressor's, skips most of a full block.
        next_boundary = math.ceil(end / self._alignment) * self._alignment
        positions = [max(next_boundary, self._last_prompt_boundary), self._num_prompt_tokens]
        is_needed = any(block.index in group.needed_blocks(each) for each in positions)
        if group.kind != "recurrent":
            return is_cached or is_needed

        # A step leaves the state at its last token. A block before that can hold anything.
        return step_end <= self._max_state_tokens and (is_cached or (is_needed and end == step_end))
