"""Agents whose prompts outgrow the KV cache are held, so that most turns are cache hits."""

import statistics
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from harness import Cluster, Node, model_dir, wait_until
from harness.scripted_server import Reply, ScriptedServer, chunk, usage

NUM_AGENTS = 8
NUM_TURNS = 8
# A chat without tool calls takes a few turns to be recognized as an agent's.
WARMUP_TURNS = 3
PROMPT_TOKENS = 2000
# Holding an agent pays only if a prefill takes longer than a busy machine needs between turns.
PREFILL_TOKEN_MS = 0.04
# With this wait target, the result does not depend on how long the turns take.
ROUTER = ("--max-session-wait-secs", 60)
WAITED = "starling_router_session_wait_seconds_sum"
SCHEMA = {"type": "json_schema", "json_schema": {"name": "step", "schema": {"type": "object"}}}
IMAGE = {"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}


class CachingServer(ScriptedServer):
    """Runs one request at a time, and caches the three most recent conversations."""

    metrics = 'vllm:cache_config_info{block_size="16",num_gpu_blocks="448"} 1\n'

    def __init__(self) -> None:
        super().__init__()
        self.engine = ThreadPoolExecutor(1)
        self.cached: list[Any] = []

    def respond(self, body: Any) -> Reply:
        return self.engine.submit(self.prefill, body["messages"][0]).result()

    def prefill(self, task: Any) -> Reply:
        cached_tokens = PROMPT_TOKENS - 100 if task in self.cached else 0
        self.cached = [task, *(other for other in self.cached if other != task)][:3]
        time.sleep((PROMPT_TOKENS - cached_tokens) * PREFILL_TOKEN_MS / 1000 + 0.002)

        counts = usage(PROMPT_TOKENS, 1)
        counts["usage"]["prompt_tokens_details"] = {"cached_tokens": cached_tokens}
        return Reply([chunk("stop", content="ok"), counts])


def simulated_worker(cluster: Cluster) -> list[object]:
    """Returns the flags of a worker that caches three prompts."""
    timing = cluster.dir / "timing.toml"
    timing.write_text(f"[curve.terms]\nstep_ms = 1.0\nprefill_token_ms = {PREFILL_TOKEN_MS}")
    return [
        *("--engine", "simulated", "--timing", timing, "--adapters", "tuned"),
        *("--workers", 1, "--kv-cache-memory-mib", 35),
    ]


def run_turns(node: Node, messages: list[Any], count: int, params: dict[str, Any]) -> float:
    """Extends a conversation, and returns the mean hit rate."""
    hit_rates = []
    for _ in range(count):
        reply = node.chat("", messages=messages, max_tokens=2, **params)
        hit_rates.append(reply.cached_tokens / reply.usage["prompt_tokens"])
        messages += [
            {"role": "assistant", "content": "Tests pass."},
            {"role": "user", "content": "Now fix the next one."},
        ]
    return statistics.mean(hit_rates)


class Agents:
    """Conversations that share no prefix."""

    def __init__(self, node: Node, length: int = PROMPT_TOKENS, media: Sequence[Any] = ()) -> None:
        self.node = node
        texts = [{"type": "text", "text": str(index) * length} for index in range(NUM_AGENTS)]
        self.conversations = [[{"role": "user", "content": [text, *media]}] for text in texts]

    def run(self, count: int, **params: Any) -> float:
        def run_one(messages: list[Any]) -> float:
            return run_turns(self.node, messages, count, params)

        with ThreadPoolExecutor(NUM_AGENTS) as pool:
            return statistics.mean(pool.map(run_one, self.conversations))

    def assert_cache_is_kept(self, **params: Any) -> None:
        self.run(WARMUP_TURNS, **params)
        waited = self.node.metric(WAITED)

        hit_rate = self.run(NUM_TURNS, **params)

        assert hit_rate > 0.5
        assert self.node.metric(WAITED) > waited


@pytest.mark.parametrize(
    "params",
    [{"n": 3}, {"model": "tuned", "response_format": SCHEMA}],
    ids=["n", "lora and schema"],
)
def test_tokenized_agents_keep_their_cache(cluster: Cluster, params: dict[str, Any]) -> None:
    node = cluster.up(*ROUTER, *simulated_worker(cluster))
    Agents(node).assert_cache_is_kept(**params)


@pytest.mark.parametrize(
    ("processing", "media"), [("engine", []), ("auto", [IMAGE])], ids=["text", "image"]
)
def test_pass_through_agents_keep_their_cache(
    cluster: Cluster, processing: str, media: list[Any]
) -> None:
    with CachingServer() as server:
        flags = ["--engine-url", server.url, "--model", model_dir(), "--processing", processing]
        node = cluster.up(*ROUTER, *flags)
        # A prompt that passes through is estimated at four bytes per token.
        Agents(node, 4 * PROMPT_TOKENS, media).assert_cache_is_kept()


def test_disaggregated_agents_keep_their_cache(cluster: Cluster) -> None:
    worker = simulated_worker(cluster)
    node = cluster.up(*ROUTER, *worker, "--worker-role", "decode")
    prefill = cluster.join(node, *worker, "--worker-role", "prefill")
    Agents(node).assert_cache_is_kept()
    assert prefill.metric("starling_worker_tokens_prefilled_total") > PROMPT_TOKENS


@pytest.mark.parametrize("revision", [1, 2], ids=["same version", "rollout"])
def test_agents_keep_their_cache_when_a_worker_is_replaced(cluster: Cluster, revision: int) -> None:
    worker = simulated_worker(cluster)
    node = cluster.up(*ROUTER, "--role", "gateway,router")
    old = cluster.join(node, *worker, "--label", "revision=1")
    wait_until(lambda: node.get("/v1/models")["data"], "the model")
    agents = Agents(node)
    agents.run(1)

    cluster.join(node, *worker, "--label", f"revision={revision}")
    wait_until(lambda: node.count_routable_workers() == 2, "the new worker")
    with ThreadPoolExecutor(1) as pool:
        stopped = pool.submit(old.terminate)
        agents.assert_cache_is_kept()
    assert stopped.result() == 0
