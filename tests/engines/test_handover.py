"""A draining worker's cached sessions continue on its peer, and a new worker starts warm."""

import pytest

from harness import Cluster, Vllm, wait_until
from harness.engines import ForkedVllm
from harness.kv_connector import (
    FORCED_OUTPUT,
    Deployment,
    SimulatedVllm,
    Worker,
    logprobs,
    prompt_tokens,
    random_prompt,
)
from harness.paths import NEWEST_VLLM
from harness.selection import full_only
from harness.tiny_models import TinyGptOss, TinyNemotronH, TinyQwen35, WideLlama

NUM_SESSIONS = 4
# Rounding depends on how a prompt is split into steps.
LOGPROB_TOLERANCE = 2e-3


def check_turn(deployment: Deployment, worker: Worker, prompt: list[int], num_loaded: int) -> None:
    """Compares a turn with a cold run of the engine, which counts the loaded tokens itself."""
    params = {"max_tokens": 4, **FORCED_OUTPUT}
    before = prompt_tokens(worker.engine, "external_kv_transfer")
    actual = deployment.gateway.complete(prompt, **params)
    worker.wait_idle()
    assert prompt_tokens(worker.engine, "external_kv_transfer") - before == num_loaded

    cold = worker.engine.complete(prompt, cache_salt=f"cold-{hash(tuple(prompt))}", **params)
    tolerance = max(LOGPROB_TOLERANCE, getattr(worker.engine, "logprob_tolerance", 0))
    assert logprobs(actual) == pytest.approx(logprobs(cold), abs=tolerance)


@pytest.mark.parametrize(
    "kind",
    [
        SimulatedVllm,
        full_only(ForkedVllm.on_release(NEWEST_VLLM)),
        full_only(TinyGptOss.on_release(NEWEST_VLLM)),
        pytest.param(TinyNemotronH.on_release(NEWEST_VLLM), marks=pytest.mark.vllm),
        full_only(TinyQwen35.on_release(NEWEST_VLLM)),
    ],
)
def test_sessions_continue_from_the_blocks_of_a_stopped_worker(
    cluster: Cluster, kind: type[Vllm]
) -> None:
    deployment = Deployment(cluster, kind)
    leaving, staying = deployment.workers
    # Ends a block of every model, and so has a hybrid model's checkpoint.
    num_cached = 640

    prompts = [random_prompt(seed, num_cached + 5) for seed in range(NUM_SESSIONS)]
    for prompt in prompts:
        for turn in (prompt[:400], prompt):
            deployment.gateway.complete(turn, leaving.node.pin, max_tokens=2)
    leaving.wait_idle()

    assert leaving.node.terminate() == 0
    handovers = {"reason": "handover", "outcome": "complete"}
    assert staying.node.metric("starling_worker_prefetches_total", **handovers) == NUM_SESSIONS
    for seed, prompt in enumerate(prompts):
        check_turn(deployment, staying, prompt + random_prompt(100 + seed, 20), num_cached)


@pytest.mark.parametrize(
    "kind",
    [
        SimulatedVllm,
        pytest.param(WideLlama.on_release(NEWEST_VLLM), marks=pytest.mark.vllm),
        full_only(ForkedVllm.on_release(NEWEST_VLLM)),
    ],
)
def test_new_worker_loads_the_shared_prefix_of_a_peer(cluster: Cluster, kind: type[Vllm]) -> None:
    deployment = Deployment(cluster, kind)
    old, new = deployment.workers
    system = random_prompt(0, 384)
    for seed in (1, 2):
        deployment.gateway.complete(system + random_prompt(seed, 60), old.node.pin, max_tokens=1)
    old.wait_idle()

    new.node.restart()
    deployment.wait_ready(new)
    # The worker already serves while it loads them.
    prefetches = {"reason": "warmup", "outcome": "complete"}
    wait_until(
        lambda: new.node.metric("starling_worker_prefetches_total", **prefetches), "the warm-up"
    )
    assert new.node.metric("starling_worker_prefetched_blocks_total", reason="warmup") > 0

    # A killed worker hands nothing over, and cannot be pulled from.
    old.node.kill()
    wait_until(lambda: old.node.name not in deployment.gateway.cli("workers"), "its removal")
    check_turn(deployment, new, system + random_prompt(3, 60), len(system))
