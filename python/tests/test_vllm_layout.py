"""Cache groups and segments, which do not need vLLM."""

from types import SimpleNamespace
from typing import Any

import pytest

from starling.connector.errors import UnsupportedEngineError
from starling.vllm.checkpoints import CheckpointSelector
from starling.vllm.groups import BlockRun, CacheGroup, check_policies, combine_groups, find_spans
from starling.vllm.layout import Layer, PageFormat, describe_groups

FULL = CacheGroup("full", 4, reach=1 << 40, tables=[0])
WINDOW = CacheGroup("sliding_window", 4, reach=7, tables=[1])
STATE = CacheGroup("recurrent", 4, reach=1, tables=[1])
NUM_HEADS = 4


def manager(name: str, reach: int | None, block_size: int = 4) -> Any:
    def skipped(_: object, num_tokens: int) -> int:
        return 0 if reach is None else num_tokens - reach

    return type(name, (), {"block_size": block_size, "get_num_skipped_tokens": skipped})()


def test_groups_with_the_same_rule_are_combined_after_full_attention() -> None:
    window = manager("SlidingWindowManager", 7)
    managers = [manager("MambaManager", 1), window, manager("FullAttentionManager", None), window]

    combined = combine_groups([*managers, manager("CircularBufferManager", None)], range(4))
    groups = [(group.describe()["sparse"], group.tables) for group in combined]
    assert groups == [(None, [2]), ({"sliding_window": 8}, [1, 3]), ("recurrent", [0])]


@pytest.mark.parametrize(
    ("managers", "message"),
    [
        ([manager("RSWAManager", None)], "RSWAManager are not supported$"),
        ([manager("ChunkedLocalAttentionManager", 8)], "--disable-hybrid-kv-cache-manager"),
        ([manager("MambaManager", 1)], "without a full-attention layer"),
        ([manager("FullAttentionManager", None), manager("MambaManager", 1, 6)], "4 and 6"),
    ],
)
def test_unknown_kind_of_cache_is_refused(managers: list[Any], message: str) -> None:
    with pytest.raises(UnsupportedEngineError, match=message):
        check_policies([(type(each), each.block_size) for each in managers])


def test_subclass_of_a_manager_is_accepted_unless_it_has_its_own_methods() -> None:
    base = type(manager("FullAttentionManager", None))
    check_policies([(type("Renamed", (base,), {"__init__": lambda _: None}), 4)])

    changed = type("Changed", (base,), {"find_longest_cache_hit": classmethod(lambda _: None)})
    with pytest.raises(UnsupportedEngineError, match="Changed are not supported"):
        check_policies([(changed, 4)])


def select(
    group: CacheGroup, step_ends: list[int], cached: int | None = None, is_speculative: bool = False
) -> list[int]:
    """Runs steps of a 22-token prompt. vLLM has cached the block that ends at token `cached`."""
    pages: Any = [
        SimpleNamespace(is_null=False, block_hash_num_tokens=end if end == cached else None)
        for end in range(4, 40, 4)
    ]
    selector = CheckpointSelector([FULL, group], 22, False, is_speculative)
    runs = []
    for end in step_ends:
        boundaries = [each for each in (20, 24) if selector.num_scheduled_tokens < each <= end]
        runs += selector.select([[], pages], boundaries, end, {})
    return list_indexes(runs)


def list_indexes(runs: list[BlockRun]) -> list[int]:
    return [run.start + offset for run in runs for offset in range(len(run))]


@pytest.mark.parametrize(
    ("indexes", "spans"),
    [([], []), ([3, 4, 5], [(3, 6)]), ([0, 2, 3, 4, 5, 7, 8], [(0, 1), (2, 6), (7, 9)])],
)
def test_consecutive_blocks_form_one_run(indexes: list[int], spans: list[tuple[int, int]]) -> None:
    assert find_spans(indexes) == spans


def test_window_is_saved_from_the_end_of_the_prompt_and_where_vllm_keeps_it() -> None:
    assert select(WINDOW, [22]) == [3, 4]
    assert select(WINDOW, [16, 22, 23, 24], cached=4) == [0, 3, 4, 5]


def test_short_window_is_saved_only_where_a_sequence_can_resume() -> None:
    groups = [CacheGroup("full", 16, reach=1 << 40), CacheGroup("sliding_window", 2, 1, [0])]
    table: Any = [SimpleNamespace(is_null=False, block_hash_num_tokens=None)] * 20

    runs = CheckpointSelector(groups, 22, True, False).select([table], [16, 32], 40, {})
    assert [2 * (index + 1) for index in list_indexes(runs)] == [16, 22, 32]


def test_state_is_saved_only_where_a_step_ends_or_vllm_keeps_it() -> None:
    assert select(STATE, [22]) == []
    assert select(STATE, [22], cached=20) == [4]
    assert select(STATE, [8, 20, 22, 23, 24]) == [4, 5]


@pytest.mark.parametrize(("position", "indexes"), [(20, [4]), (18, []), (None, [])])
def test_detached_checkpoint_is_saved_if_it_ends_a_block(
    position: int | None, indexes: list[int]
) -> None:
    table: Any = [SimpleNamespace(is_null=False, block_hash_num_tokens=None)] * 6
    page: Any = SimpleNamespace(block_hash_num_tokens=position)

    selector = CheckpointSelector([FULL, STATE], 22, False, False)
    runs = selector.select([[], table], [20], 22, {1: page})
    assert runs == [BlockRun(1, index, [[page]]) for index in indexes]


def test_state_is_not_saved_after_draft_tokens() -> None:
    assert select(STATE, [20, 22, 24], cached=24, is_speculative=True) == [4]


def gather(num_ranks: int, num_stages: int) -> tuple[list[str], Any]:
    """Returns the heads in a block, in order, of an engine with one byte per layer and head."""
    heads_per_rank = max(NUM_HEADS // num_ranks, 1)
    page = PageFormat([(0, heads_per_rank)], min(num_ranks, NUM_HEADS), [])

    ranks, memory = [], []
    for stage in range(num_stages):
        numbers = range(12 * stage // num_stages, 12 * (stage + 1) // num_stages)
        for rank in range(num_ranks):
            offsets = enumerate(numbers)
            ranks.append([Layer(f"l.{n}", 0, i * heads_per_rank, 64, page) for i, n in offsets])
            first = rank * NUM_HEADS // num_ranks
            heads = range(first, first + heads_per_rank)
            memory.append([f"{number}.{head}" for number in numbers for head in heads])

    [group], formats = describe_groups([FULL], ranks)
    block = []
    for segment in group["segments"]:
        copies = [memory[rank][segment["offset"] :][: segment["size"]] for rank in segment["ranks"]]
        assert copies == [copies[0]] * max(num_ranks // NUM_HEADS, 1)
        block += copies[0]
    return block, formats


@pytest.mark.parametrize("num_stages", [1, 2])
@pytest.mark.parametrize("num_ranks", [1, 2, 4, 8])
def test_block_does_not_depend_on_the_parallel_layout(num_ranks: int, num_stages: int) -> None:
    block, formats = gather(num_ranks, num_stages)

    assert block == [f"{layer}.{head}" for layer in range(12) for head in range(NUM_HEADS)]
    assert formats == gather(1, 1)[1]


def test_replicated_run_of_a_sharded_page_is_stored_once() -> None:
    page = PageFormat([(0, 8), (8, 2)], 2, [], replicated=frozenset([8]))
    [group], formats = describe_groups([FULL], [[Layer("l", 0, 0, 16, page)]] * 2)

    segments = [(each["ranks"], each["offset"]) for each in group["segments"]]
    assert segments == [([0], 0), ([1], 0), ([0, 1], 8)]
    assert formats == [["l", [], [16, 2]]]
