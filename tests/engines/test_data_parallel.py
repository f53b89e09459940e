"""Each data-parallel rank of a real vLLM server is a worker with its own prefix cache."""

import pytest

from harness import CONTEXT_LENGTH, SERVED_NAME, Cluster, Completion, Node, wait_until

PROMPTS = 12


def routing_decision(node: Node, completion: Completion) -> tuple[int, int]:
    """Returns the selected rank and its predicted cache hit in blocks."""
    [(_, record)] = node.cli_json("requests", completion.headers["x-request-id"])["decisions"]
    chosen = record["candidates"][record["chosen"]]
    return chosen["worker"]["index"], chosen["hit_blocks"]


@pytest.mark.vllm
def test_cache_hits_are_predicted_per_rank(cluster: Cluster) -> None:
    engine = cluster.vllm("--data-parallel-size", 2, wait=False)
    node = cluster.up(
        f"--engine-url={engine.url}",
        f"--kv-events-endpoint=tcp://127.0.0.1:{engine.events_port}",
        f"--kv-events-replay-endpoint=tcp://127.0.0.1:{engine.replay_port}",
        wait=False,
    )
    cluster.wait_ready()
    [model] = node.get("/v1/models")["data"]
    assert (model["id"], model["max_model_len"]) == (SERVED_NAME, CONTEXT_LENGTH)

    # Each prompt fills one block.
    prompts = [[1000 + index] * (engine.block_size + 2) for index in range(PROMPTS)]

    def send(index: int, rank: int | None) -> tuple[int, int]:
        pin = None if rank is None else {"x-starling-worker": f"{node.name}/{rank}"}
        completion = node.complete(prompts[index], pin, max_tokens=1)
        selected, hit_blocks = routing_decision(node, completion)
        assert completion.cached_tokens == hit_blocks * engine.block_size
        return selected, hit_blocks

    # An uneven split, which the engine's own round robin would not reproduce.
    owners = [int(index % 3 > 0) for index in range(PROMPTS)]
    for index, owner in enumerate(owners):
        assert send(index, owner) == (owner, 0)
    wait_until(lambda: node.metric("starling_index_blocks") >= PROMPTS, "KV events of both ranks")
    for index, owner in enumerate(owners):
        assert send(index, None) == (owner, 1)
    for index, owner in enumerate(owners):
        assert send(index, 1 - owner) == (1 - owner, 0)
