"""KV transfer and offloading through the vLLM connector, with real and simulated engines."""

import functools
import itertools
import os
import random
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from harness import Cluster, Completion, wait_until
from harness.engines import ForkedVllm
from harness.kv_connector import (
    BLOCK_SIZE,
    FORCED_OUTPUT,
    Deployment,
    SimulatedVllm,
    Worker,
    connector_flags,
    logprobs,
    prompt_tokens,
    random_prompt,
)
from harness.paths import NEWEST_VLLM
from harness.selection import full_only
from harness.tiny_models import WideLlama

# Every prompt has this prefix in full blocks. The router transfers nothing shorter.
PREFIX_TOKENS = 256
# Follows each block in the host cache.
TRAILER_BYTES = 64
# Rounding depends on how a prompt is split into steps.
LOGPROB_TOLERANCE = 2e-3
REAL_MODEL = ForkedVllm.on_release(NEWEST_VLLM)
WIDE_MODEL = WideLlama.on_release(NEWEST_VLLM)


@pytest.fixture(
    scope="module",
    params=[SimulatedVllm, pytest.param(WIDE_MODEL, marks=pytest.mark.vllm), full_only(REAL_MODEL)],
)
def deployment(request: pytest.FixtureRequest) -> Iterator[Deployment]:
    with Cluster() as cluster:
        yield Deployment(cluster, request.param, disk=True)


def has_real_model(deployment: Deployment) -> bool:
    return type(deployment.workers[0].engine) is REAL_MODEL


@pytest.fixture
def seeds(deployment: Deployment) -> range:
    return range(20 if has_real_model(deployment) else 3)


@pytest.fixture
def salt() -> str:
    """Keeps a test from using the blocks of earlier tests."""
    return uuid.uuid4().hex


def prompt(seed: int) -> list[int]:
    return random_prompt(seed, PREFIX_TOKENS + 1 + seed * 7 % (BLOCK_SIZE - 1))


@functools.cache
def reference(deployment: Deployment, seed: int, **params: Any) -> Completion:
    """Asks one engine directly, which bypasses the connector."""
    engine = deployment.workers[0].engine
    return engine.complete(prompt(seed), cache_salt="reference", **FORCED_OUTPUT, **params)


def assert_same_output(deployment: Deployment, actual: Completion, expected: Completion) -> None:
    assert logprobs(expected)
    assert logprobs(actual) == pytest.approx(logprobs(expected), abs=LOGPROB_TOLERANCE)
    # The simulated engine has no text, but its log probabilities encode the token IDs.
    assert not deployment.is_real or actual.text == expected.text


def check_output(
    deployment: Deployment, seed: int, salt: str, worker: Worker | None = None, **params: Any
) -> Completion:
    pin = worker.node.pin if worker else None
    actual = deployment.gateway.complete(
        prompt(seed), pin, cache_salt=salt, **FORCED_OUTPUT, **params
    )
    assert_same_output(deployment, actual, reference(deployment, seed, **params))
    return actual


def fill_cache(deployment: Deployment, seed: int, salt: str, worker: Worker) -> None:
    deployment.gateway.complete(prompt(seed), worker.node.pin, cache_salt=salt, max_tokens=1)
    worker.wait_idle()


@contextmanager
def expect_loads(worker: Worker, num_tokens: int) -> Iterator[None]:
    """Checks the engine's own count of loaded tokens."""

    def loaded_blocks() -> float:
        name = "starling_transfer_bytes_total"
        direct = sum(worker.node.metric(name, transport=f"direct-{way}") for way in ("ipc", "ucx"))
        from_host = worker.node.metric("starling_kv_tier_fetched_blocks_total", tier="host")
        return from_host + direct / (worker.block_bytes - TRAILER_BYTES)

    blocks_before = loaded_blocks()
    tokens_before = prompt_tokens(worker.engine, "external_kv_transfer")
    yield
    worker.wait_idle()
    assert prompt_tokens(worker.engine, "external_kv_transfer") - tokens_before == num_tokens
    # vLLM also counts the tokens of a load that fails.
    assert (loaded_blocks() - blocks_before) * BLOCK_SIZE >= num_tokens


@pytest.mark.parametrize(
    ("transport", "path"), [("auto", "direct-ipc"), ("ucx", "direct-ucx"), ("tcp", "tcp")]
)
def test_disaggregated_output_equals_a_single_engine(
    deployment: Deployment, seeds: range, salt: str, transport: str, path: str
) -> None:
    if transport == "ucx" and not deployment.is_real:
        pytest.skip("tests/gpu covers UCX with the simulated engine")
    deployment.switch_roles(("prefill", "decode"), kv_transport=transport)
    prefill, decode = deployment.workers
    with expect_loads(decode, sum(len(prompt(seed)) - 1 for seed in seeds)):
        for seed in seeds:
            assert check_output(deployment, seed, salt).cached_tokens == 0
    assert decode.node.metric("starling_transfer_bytes_total", transport=path) > 0
    prefill.wait_idle()


@pytest.mark.parametrize("partial_tokens", [0, BLOCK_SIZE - 2])
def test_next_turn_reuses_a_block_that_prefill_began_and_decode_completed(
    deployment: Deployment, salt: str, partial_tokens: int
) -> None:
    deployment.switch_roles(("prefill", "decode"))
    prefill, decode = deployment.workers
    first_turn = random_prompt(0, PREFIX_TOKENS + partial_tokens)
    params = {**FORCED_OUTPUT, "max_tokens": BLOCK_SIZE - partial_tokens + 2}
    expected = prefill.engine.complete(first_turn, return_token_ids=True, **params)
    with expect_loads(decode, len(first_turn) - 1):
        actual = deployment.gateway.complete(first_turn, cache_salt=salt, **params)
    assert_same_output(deployment, actual, expected)

    next_turn = first_turn + [token for choice in expected.choices for token in choice["token_ids"]]
    assert prefill.node.terminate() == 0
    decode.clear_engine_cache()
    with expect_loads(decode, PREFIX_TOKENS + BLOCK_SIZE):
        actual = deployment.gateway.complete(next_turn, cache_salt=salt, **FORCED_OUTPUT)
    assert_same_output(deployment, actual, prefill.engine.complete(next_turn, **FORCED_OUTPUT))


def test_disaggregation_preserves_seeded_sampling_and_penalties(
    deployment: Deployment, salt: str
) -> None:
    deployment.switch_roles(("prefill", "decode"))
    params = {**FORCED_OUTPUT, "logit_bias": None}
    params |= {"temperature": 1, "seed": 7, "presence_penalty": 1.5, "min_tokens": 4}
    expected = deployment.workers[0].engine.complete(prompt(0), cache_salt="reference", **params)
    with expect_loads(deployment.workers[1], PREFIX_TOKENS):
        actual = deployment.gateway.complete(prompt(0), cache_salt=salt, **params)
    assert_same_output(deployment, actual, expected)


def test_prefix_is_loaded_from_a_peer_then_from_host_memory_then_from_disk(
    deployment: Deployment, seeds: range, salt: str
) -> None:
    deployment.restart_nodes()
    peer, worker = deployment.workers

    def check_all_prefixes_are_loaded() -> None:
        with expect_loads(worker, len(seeds) * PREFIX_TOKENS):
            for seed in seeds:
                assert check_output(deployment, seed, salt, worker).cached_tokens == PREFIX_TOKENS

    for seed in seeds:
        fill_cache(deployment, seed, salt, peer)
    check_all_prefixes_are_loaded()
    assert worker.node.metric("starling_transfer_bytes_total") > 0

    assert peer.node.terminate() == 0
    worker.engine.restart()
    deployment.wait_ready(worker)
    check_all_prefixes_are_loaded()
    assert worker.node.metric("starling_kv_tier_fetched_blocks_total", tier="disk") == 0

    assert worker.node.terminate() == 0
    worker.engine.restart(wait=False)
    worker.node.restart()
    deployment.wait_ready(worker)
    check_all_prefixes_are_loaded()
    disk_blocks = worker.node.metric("starling_kv_tier_fetched_blocks_total", tier="disk")
    assert disk_blocks == len(seeds) * PREFIX_TOKENS / BLOCK_SIZE


def test_blocks_are_not_shared_between_salts(deployment: Deployment, salt: str) -> None:
    deployment.restart_nodes()
    fill_cache(deployment, 0, salt, deployment.workers[0])
    for worker in deployment.workers:
        with expect_loads(worker, 0):
            check_output(deployment, 0, salt + worker.node.name, worker)


def keep_only_disk(deployment: Deployment, worker: Worker) -> None:
    """Leaves the disk of `worker` as the only place that has any blocks."""
    worker.clear_engine_cache()
    for each in deployment.workers:
        assert each.node.terminate() == 0
    worker.node.restart()
    deployment.wait_ready(worker)


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_corrupt_host_blocks_reach_neither_a_peer_nor_its_disk(
    deployment: Deployment, salt: str, transport: str
) -> None:
    deployment.restart_nodes(kv_transport=transport)
    source, target = deployment.workers
    fill_cache(deployment, 0, salt, source)
    source.corrupt_host_cache(random.Random(0))
    source.clear_engine_cache()

    assert check_output(deployment, 0, salt, target).cached_tokens < PREFIX_TOKENS
    target.clear_engine_cache()
    with expect_loads(target, PREFIX_TOKENS):
        check_output(deployment, 0, salt, target)
    assert target.node.metric("starling_transfer_leases_closed_total", outcome="corrupt") == 1

    wait_until(lambda: "the host cache is corrupt" in source.node.log(), "the source notices")
    wait_until(lambda: source.node.log().rpartition("is corrupt")[2].count("connector registered"))
    deployment.wait_ready(source)
    source.clear_engine_cache()
    check_output(deployment, 0, salt, source)

    keep_only_disk(deployment, target)
    with expect_loads(target, PREFIX_TOKENS):
        check_output(deployment, 0, salt, target)


def test_corrupt_disk_blocks_are_recomputed(deployment: Deployment, salt: str) -> None:
    deployment.restart_nodes()
    worker = deployment.workers[0]
    fill_cache(deployment, 0, salt, worker)
    keep_only_disk(deployment, worker)
    worker.corrupt_disk(random.Random(0))

    check_output(deployment, 0, salt, worker)
    wait_until(lambda: worker.node.metric("starling_kv_tier_errors_total", tier="disk"), "an error")

    # The host cache now has the recomputed blocks.
    worker.clear_engine_cache()
    with expect_loads(worker, PREFIX_TOKENS):
        check_output(deployment, 0, salt, worker)
    assert worker.node.metric("starling_kv_tier_fetched_blocks_total", tier="disk") == 0


def test_drain_migrates_streams_and_recomputes_at_most_one_block_each(
    deployment: Deployment, salt: str
) -> None:
    deployment.restart_nodes()

    # The streams must outlast the drain, so a faster engine generates more.
    kind = type(deployment.workers[0].engine)
    max_tokens = {REAL_MODEL: 96, WIDE_MODEL: 200, SimulatedVllm: 600}[kind]
    with ThreadPoolExecutor(8) as pool:
        expected = list(
            pool.map(lambda n: reference(deployment, n, max_tokens=max_tokens), range(8))
        )

    prompts = [prompt(seed) for seed in range(8)]
    migrated = deployment.drain(prompts, 1, cache_salt=salt, max_tokens=max_tokens, **FORCED_OUTPUT)
    for actual, completion in zip(migrated, expected, strict=True):
        assert_same_output(deployment, actual, completion)

    recomputed = deployment.drained_tokens("local_compute")
    print(f"8 migrations recomputed {recomputed:.0f} tokens")
    assert 0 < recomputed <= 8 * BLOCK_SIZE


def test_host_cache_is_dropped_when_the_engine_restarts_with_other_numerics(
    cluster: Cluster, salt: str
) -> None:
    deployment = Deployment(cluster, SimulatedVllm, disk=True)
    for worker in deployment.workers:
        fill_cache(deployment, 0, salt, worker)
    worker.engine.env["NUMERICS"] = "bfloat16"
    worker.engine.restart()
    wait_until(lambda: worker.node.log().count("KV connector registered") == 2)
    deployment.wait_ready()
    with expect_loads(worker, 0):
        check_output(deployment, 0, salt, worker)


@pytest.mark.vllm
@pytest.mark.full
def test_tensor_parallel_engine_loads_every_rank(cluster: Cluster) -> None:
    # The test model has three KV heads.
    socket = cluster.dir / "kv.sock"
    flags = ["--tensor-parallel-size", 3, *connector_flags(socket)]
    engine = cluster.vllm(*flags, env={"VLLM_SERVER_DEV_MODE": "1"})
    worker = Worker(engine, cluster.up(*engine.node_flags, "--kv-connector-socket", socket))
    expected = worker.node.complete(prompt(1), **FORCED_OUTPUT)
    worker.clear_engine_cache()
    with expect_loads(worker, PREFIX_TOKENS):
        actual = worker.node.complete(prompt(1), **FORCED_OUTPUT)
    assert logprobs(actual) == pytest.approx(logprobs(expected), abs=LOGPROB_TOLERANCE)
    assert actual.text == expected.text


def inject_fault(fault: str, worker: Worker, rng: random.Random) -> None:
    action, target = fault.split()
    process = worker.engine if target == "engine" else worker.node
    if action == "corrupt":
        worker.corrupt_disk(rng)
        # The disk is read only for blocks that the host cache has lost.
        process.restart(wait=False)
    elif action == "kill":
        process.restart(wait=False)
    else:
        process.freeze()
        # The longer freeze exceeds the timeouts of both the connector and a transfer.
        time.sleep(rng.choice([0.3, 3.5]))
        process.resume()


def test_faults_cause_no_wrong_token_crash_or_leak(deployment: Deployment) -> None:
    deployment.restart_nodes(("prefill", "decode"))
    rng = random.Random(int(os.environ.get("STARLING_CHAOS_SEED", 1)))

    # Starting a real engine is slow, so it is killed less often.
    rounds = {"kill engine": 2, "kill node": 6, "freeze engine": 4, "freeze node": 7}
    rounds["corrupt disk"] = 6
    is_full = has_real_model(deployment)
    faults = [name for name, n in rounds.items() for _ in range(n if is_full else 1)]
    schedule = list(itertools.product(faults, deployment.workers))
    rng.shuffle(schedule)

    for index, (fault, victim) in enumerate(schedule):
        seed = rng.randrange(3)
        salt = uuid.uuid4().hex
        reference(deployment, seed)
        # With a cached prompt, the transfer starts within milliseconds of the request.
        is_cached = rng.random() < 0.7
        if is_cached:
            fill_cache(deployment, seed, salt, deployment.workers[0])
        delay = rng.uniform(0, 0.15 if is_cached else 1.0) * (1 if is_full else 0.2)
        print(f"{index + 1}/{len(schedule)}: {fault} of {victim.node.name} after {delay:.3f} s")

        with ThreadPoolExecutor(1) as pool:
            response = pool.submit(check_output, deployment, seed, salt)
            time.sleep(delay)
            inject_fault(fault, victim, rng)
            response.result()

        deployment.wait_ready()
        if fault == "corrupt disk":
            victim.clear_engine_cache()

        # A bad block would now be in a cache.
        for worker in deployment.workers:
            check_output(deployment, seed, salt, worker)
            worker.wait_idle()
