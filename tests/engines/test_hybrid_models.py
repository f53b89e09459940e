"""KV-aware routing for a model with several KV cache groups, from a real vLLM server's events."""

import pytest

from harness import Cluster, wait_until
from harness.kv_connector import random_prompt
from harness.tiny_models import TinyGptOss

NUM_PROMPTS = 16
# Several windows long, so that the sliding-window group retains only some of the blocks.
NUM_BLOCKS = 21


@pytest.mark.vllm
def test_repeated_prompt_is_routed_to_its_cache(cluster: Cluster) -> None:
    gateway = cluster.up("--role", "router,gateway")
    engines = [cluster.start(TinyGptOss, wait=False) for _ in range(2)]
    nodes = [
        cluster.join(gateway, "--role", "worker", *engine.node_flags, wait=False)
        for engine in engines
    ]
    cluster.wait_ready()

    def num_routable() -> int:
        rows = gateway.cli_json("instances")
        return sum(row["kind"] == "worker" and row["routable"] == "yes" for row in rows)

    def num_lost_events() -> float:
        return sum(node.metric("starling_engine_events_lost_total") for node in nodes)

    def is_indexed() -> bool:
        return gateway.metric("starling_index_blocks") >= NUM_PROMPTS * NUM_BLOCKS

    wait_until(lambda: num_routable() == len(nodes), "both workers")
    num_cached = NUM_BLOCKS * TinyGptOss.block_size
    prompts = [random_prompt(seed, num_cached + 8) for seed in range(NUM_PROMPTS)]
    # An uneven split, which balancing the load would not reproduce.
    for index, prompt in enumerate(prompts):
        gateway.complete(prompt, nodes[index % 3 > 0].pin, max_tokens=1)
    wait_until(lambda: num_lost_events() or is_indexed(), "KV events")

    hits = [gateway.complete(prompt, max_tokens=1).cached_tokens for prompt in prompts]
    assert hits == [num_cached] * NUM_PROMPTS
    assert num_lost_events() == 0
