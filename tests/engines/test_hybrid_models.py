"""KV-aware routing for a model with several KV cache groups, from a real vLLM server's events."""

import itertools
from typing import ClassVar

import pytest

from harness import Cluster, wait_until
from harness.hit_prediction import check_predictions, run_mixed_requests
from harness.kv_connector import connector_flags, random_prompt
from harness.selection import full_only
from harness.tiny_models import TinyGemma4, TinyGptOss, TinyNemotronH, TinyQwen35

NUM_PROMPTS = 16
# Several windows long, so that the sliding-window group retains only some of the blocks.
NUM_BLOCKS = 21


@pytest.mark.vllm
@pytest.mark.full
def test_repeats_and_questions_about_a_document_are_routed_to_their_cache(cluster: Cluster) -> None:
    engines = [cluster.start(TinyGptOss, wait=False) for _ in range(2)]
    gateway, nodes = cluster.serve(engines)

    def num_lost_events() -> float:
        return sum(node.metric("starling_engine_events_lost_total") for node in nodes)

    def is_indexed() -> bool:
        return gateway.metric("starling_index_blocks") >= NUM_PROMPTS * NUM_BLOCKS

    num_cached = NUM_BLOCKS * TinyGptOss.block_size
    prompts = [random_prompt(seed, num_cached + 8) for seed in range(NUM_PROMPTS)]
    # An uneven split, which balancing the load would not reproduce.
    for index, prompt in enumerate(prompts):
        gateway.complete(prompt, nodes[index % 3 > 0].pin, max_tokens=1)
    wait_until(lambda: num_lost_events() or is_indexed(), "KV events")

    hits = [gateway.complete(prompt, max_tokens=1).cached_tokens for prompt in prompts]
    assert hits == [num_cached] * NUM_PROMPTS

    # The second question creates the checkpoint, but only on the worker that saw the first.
    for seed in range(NUM_PROMPTS, 2 * NUM_PROMPTS):
        document = random_prompt(seed, num_cached)
        questions = [document + random_prompt(100 * seed + turn, 300) for turn in range(3)]
        hits = [gateway.complete(prompt, max_tokens=8).cached_tokens for prompt in questions]
        assert hits == [0, 0, num_cached]
    assert num_lost_events() == 0


class TinyGemma4SmallWindowBlocks(TinyGemma4):
    """Events do not tell the positions of the window blocks that end within a full block."""

    block_size = 64
    config: ClassVar = TinyGemma4.config | {"head_dim": 64, "global_head_dim": 32}
    model_flags: ClassVar = ["--block-size", "32"]


MODELS = {
    "gpt_oss": TinyGptOss,
    "gemma4": TinyGemma4,
    "gemma4_small_window_blocks": TinyGemma4SmallWindowBlocks,
    "qwen3_5": TinyQwen35,
    "nemotron_h": TinyNemotronH,
}
CASES = list(itertools.product(MODELS, ["device", "connector"]))
DEFAULT_CASES = [("gpt_oss", "device"), ("nemotron_h", "connector")]


@pytest.mark.vllm
@pytest.mark.parametrize(
    ("name", "tiers"), [case if case in DEFAULT_CASES else full_only(*case) for case in CASES]
)
def test_predicted_hits_equal_cached_tokens(
    cluster: Cluster, name: str, tiers: str, release: str, pytestconfig: pytest.Config
) -> None:
    model = MODELS[name]
    # The device holds only a few prompts, so that evictions matter.
    engine_flags = ["--max-model-len", 1024, "--num-gpu-blocks-override", 4800 // model.block_size]
    node_flags: list[object] = []
    if tiers == "connector":
        socket = cluster.dir / "connector.sock"
        engine_flags += connector_flags(socket)
        node_flags += ["--kv-connector-socket", socket]
    engine = cluster.start(model.on_release(release), *engine_flags)
    node = cluster.up(*engine.node_flags, *node_flags)

    is_recorded = tiers == "device" and pytestconfig.getoption("--record")
    outcomes = run_mixed_requests(node, engine, name if is_recorded else None)

    check_predictions(outcomes)
    assert any(outcome.offloaded_tokens for outcome in outcomes) == (tiers == "connector")
    assert node.metric("starling_engine_events_lost_total") == 0
    assert node.metric("starling_index_repairs_total") == 0
