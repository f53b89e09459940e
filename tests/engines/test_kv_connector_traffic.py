"""Blocks that the connector saves under concurrent traffic hold the KV of a cold run.

A wrong block does not change the responses of the traffic that saved it, because the engine has
its own copy. Each trial therefore sends traffic with a new shared prefix, and later makes an engine
without that prefix load it.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from harness import Cluster, Engine, Node
from harness.kv_connector import (
    BLOCK_SIZE,
    FORCED_OUTPUT,
    Deployment,
    SimulatedVllm,
    Worker,
    logprobs,
    prompt_tokens,
)
from harness.paths import NEWEST_VLLM
from harness.selection import full_only
from harness.tiny_models import WideLlama
from harness.traffic import Traffic

LOGPROB_TOLERANCE = 1e-4
# A prefill takes three steps. The last one fills the prefix's last block and has room to admit
# the requests that arrived during the first two.
PREFIX_TOKENS = 9 * BLOCK_SIZE
TOKENS_PER_STEP = 4 * BLOCK_SIZE
# Too few for `Traffic.preemption`, but enough for the connector to load any one sequence.
ENGINE_BLOCKS = 28


class IndexedSimulatedVllm(SimulatedVllm):
    """Routers index a worker's host cache only if it has an event source, even a silent one."""

    @property
    def node_flags(self) -> list[str]:
        return [*super().node_flags, "--kv-events-endpoint", f"tcp://127.0.0.1:{self.events_port}"]


@dataclass
class Trial:
    traffic: str
    prompt: list[int]
    cold_logprobs: list[float]

    @property
    def num_blocks(self) -> int:
        return (len(self.prompt) - 1) // BLOCK_SIZE


def run_trial(send: Callable[[], list[int]], reference: Engine) -> Trial:
    prompt = send()
    # A direct request bypasses the connector.
    cold = reference.complete(prompt, cache_salt="reference", max_tokens=2, **FORCED_OUTPUT)
    assert cold.cached_tokens == 0 and logprobs(cold)
    return Trial(send.__name__, prompt, logprobs(cold))


def load_all(gateway: Node, worker: Worker, trials: list[Trial], source: str) -> Counter[str]:
    """Makes `worker` load every trial's blocks from `source`, and counts the wrong outputs."""

    def counters() -> Counter[str]:
        fetched = "starling_kv_tier_fetched_blocks_total"
        return Counter(
            engine=prompt_tokens(worker.engine, "external_kv_transfer") / BLOCK_SIZE,
            host=worker.node.metric(fetched, tier="host"),
            disk=worker.node.metric(fetched, tier="disk"),
            peer=worker.node.metric("starling_transfer_bytes_total") / worker.block_bytes,
        )

    worker.clear_engine_cache()
    before = counters()
    wrong: Counter[str] = Counter()
    largest_error = 0.0
    for trial in trials:
        loaded = gateway.complete(trial.prompt, worker.node.pin, max_tokens=2, **FORCED_OUTPUT)
        assert loaded.cached_tokens == trial.num_blocks * BLOCK_SIZE, (
            f"{trial.traffic} from {source}\n"
            + gateway.cli("requests", loaded.headers["x-request-id"])
        )
        pairs = zip(logprobs(loaded), trial.cold_logprobs, strict=True)
        errors = [abs(actual - expected) for actual, expected in pairs]
        largest_error = max(largest_error, *errors)
        if not all(error <= LOGPROB_TOLERANCE for error in errors):
            wrong[f"{trial.traffic} from {source}"] += 1
    print(f"{source}: {wrong.total()} of {len(trials)} wrong, largest error {largest_error:.1e}")

    # Blocks from a peer or from disk pass through the host cache.
    worker.wait_idle()
    num_blocks = sum(trial.num_blocks for trial in trials)
    assert counters() - before == dict.fromkeys(["engine", "host", source], num_blocks)
    return wrong


@pytest.mark.parametrize(
    ("kind", "flags", "rounds"),
    [
        pytest.param(IndexedSimulatedVllm, [], 2, id="simulated"),
        pytest.param(
            WideLlama.on_release(NEWEST_VLLM),
            ["--max-model-len", 512],
            3,
            id="vllm",
            marks=pytest.mark.vllm,
        ),
        full_only(WideLlama.on_release(NEWEST_VLLM), ["--max-model-len", 512], 20),
    ],
)
def test_loaded_blocks_give_the_logprobs_of_a_cold_run(
    cluster: Cluster, kind: type[Engine], flags: list[object], rounds: int
) -> None:
    flags = [*flags, "--num-gpu-blocks-override", ENGINE_BLOCKS]
    flags += ["--max-num-batched-tokens", TOKENS_PER_STEP]
    node_env = {
        "STARLING_KV_HOST_SIZE": f"{16 * rounds}MiB",
        # The router would otherwise queue the requests that overflow the engine's cache.
        "STARLING_QUEUE_KV_PERCENT": "0",
    }
    deployment = Deployment(cluster, kind, *flags, disk=True, node_env=node_env)
    gateway = deployment.gateway
    origin, peer = deployment.workers

    traffic = Traffic(gateway, origin, PREFIX_TOKENS)
    kinds = [traffic.pair, traffic.choices, traffic.prompt_list]
    kinds += [traffic.cancellation, traffic.preemption]
    trials = [run_trial(send, peer.engine) for send in kinds * rounds]
    assert prompt_tokens(origin.engine, "local_cache_hit") >= len(trials) * PREFIX_TOKENS

    wrong = load_all(gateway, origin, trials, "host")
    wrong += load_all(gateway, peer, trials, "peer")

    for worker in deployment.workers:
        assert worker.node.terminate() == 0
    origin.node.restart()
    deployment.wait_ready(origin)
    wrong += load_all(gateway, origin, trials, "disk")

    assert dict(wrong) == {}
