"""Two SGLang servers save, restore and exchange KV pages. Every answer is scored by a cold run."""

import contextlib
import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness import Cluster, Completion, wait_until
from harness.kv_connector import random_prompt
from harness.sglang_connector import OUTPUT, PAGE_SIZE, Deployment, Worker, read_output
from harness.tiny_models import WideLlama
from harness.weights import write_adapter, write_retrained

pytestmark = pytest.mark.sglang

NUM_CACHED = 20 * PAGE_SIZE
RECEIVED = "starling_transfer_bytes_total"


@pytest.fixture(scope="module")
def deployment(module_cluster: Cluster) -> Deployment:
    flags = ["--model-path", WideLlama.checkpoint(), "--max-total-tokens", 1536]
    flags += ["--chunked-prefill-size", 256, "--schedule-conservativeness", 0.1]
    flags += ["--enable-lora", "--lora-backend", "torch_native", "--max-lora-rank", 8]
    flags += ["--lora-target-modules", "q_proj", "v_proj"]
    deployment = Deployment(module_cluster, flags, flags)

    assert [deployment.connector_status(each) for each in deployment.workers] == ["plain-saves"] * 2
    return deployment


@contextlib.contextmanager
def planted(deployment: Deployment, fault: str) -> Iterator[None]:
    deployment.fault_file.write_text(fault)
    try:
        yield
    finally:
        deployment.fault_file.unlink()


def save_prompt(deployment: Deployment, seed: int, **params: object) -> list[int]:
    """Returns a prompt that only the first worker's node has cached."""
    prompt = random_prompt(seed, NUM_CACHED + 5)
    deployment.complete(deployment.workers[0], prompt, **params)
    deployment.workers[0].clear_engine_cache()
    return prompt


def check(deployment: Deployment, worker: Worker, prompt: list[int], num_cached: int) -> None:
    completion = deployment.complete(worker, prompt)
    assert worker.equals_cold_run(prompt, completion)
    assert completion.cached_tokens == num_cached


def update_weights(deployment: Deployment, path: object, **options: object) -> None:
    # SGLang refuses to flush until the step after a request's last, which this call outlasts.
    deployment.workers[0].engine.get("/server_info")
    body = {"model_path": str(path), **options}
    assert deployment.workers[0].engine.post("/update_weights_from_disk", body)["success"]
    deployment.wait_ready()


def test_next_turn_restores_the_prompt_and_the_output(deployment: Deployment) -> None:
    worker = deployment.workers[0]
    prompt = random_prompt(1, NUM_CACHED - 40)
    output, _ = read_output(deployment.complete(worker, prompt, max_tokens=45))
    worker.clear_engine_cache()

    # The second load continues a hit in the engine's own cache.
    check(deployment, worker, prompt[:100], 96)
    check(deployment, worker, prompt + output, NUM_CACHED)


def test_peer_pulls_a_prefix(deployment: Deployment) -> None:
    check(deployment, deployment.workers[1], save_prompt(deployment, 2), NUM_CACHED)


def test_only_the_same_cache_salt_restores(deployment: Deployment) -> None:
    worker = deployment.workers[0]
    prompt = save_prompt(deployment, 3, cache_salt="a")
    for salt, num_cached in [(None, 0), ("b", 0), ("a", NUM_CACHED)]:
        assert deployment.complete(worker, prompt, cache_salt=salt).cached_tokens == num_cached


def test_forged_parameters_load_nothing(deployment: Deployment) -> None:
    prompt = save_prompt(deployment, 4)
    forged = {"session": "guess", "serial": 0, "sequence": 1, "num_tokens": NUM_CACHED}
    for params in [forged, forged | {"num_tokens": "many"}, 1]:
        fields = {"custom_params": {"starling": params}, "cache_salt": str(params)}
        assert deployment.workers[0].engine.complete(prompt, **fields).cached_tokens == 0


def run_traffic(deployment: Deployment, seeds: range) -> int:
    """Checks every answer, and returns the number of requests that it canceled instead."""

    def send(seed: int) -> tuple[list[int], Completion] | None:
        rng = random.Random(seed)
        worker = rng.choice(deployment.workers)
        # Together, the prefixes are four times the size of an engine's pool.
        prompt = random_prompt(100 + rng.randrange(16), rng.randrange(200, 400))
        prompt += random_prompt(1000 + seed, rng.randrange(1, 20))
        if rng.random() < 0.15:
            body = {"model": deployment.gateway.model, "prompt": prompt, "stream": True}
            connection = deployment.gateway.send("/v1/completions", body, worker.node.pin)
            connection.sock.settimeout(rng.choice([0.02, 0.1, 60]))
            with contextlib.closing(connection), contextlib.suppress(TimeoutError):
                connection.sock.recv(1)
            return None

        params = {"n": rng.choice([1, 1, 1, 2]), "max_tokens": rng.choice([2, 4, 4, 40])}
        return prompt, deployment.complete(worker, prompt, **params)

    with ThreadPoolExecutor(12) as pool:
        answers = list(filter(None, pool.map(send, seeds)))
    assert all(deployment.workers[0].equals_cold_run(*answer) for answer in answers)
    return len(seeds) - len(answers)


@pytest.mark.parametrize("min_loads", [20, pytest.param(200, marks=pytest.mark.full)])
def test_loads_under_memory_pressure_equal_the_cold_run(
    deployment: Deployment, min_loads: int
) -> None:
    def count_loads() -> float:
        return sum(worker.count_loads() for worker in deployment.workers)

    num_unchecked = count_loads()
    received_before = deployment.workers[0].node.metric(RECEIVED)
    for first in range(0, 800, 60):
        num_unchecked += run_traffic(deployment, range(first, first + 60))
        if (num_loads := count_loads() - num_unchecked) >= min_loads:
            break

    print(f"{first + 60} requests, at least {num_loads} checked loads")
    assert num_loads >= min_loads
    assert deployment.workers[0].node.metric(RECEIVED) > received_before
    # A flush succeeds only once no job holds a page.
    for worker in deployment.workers:
        worker.clear_engine_cache()


def test_retracted_request_saves_its_output(deployment: Deployment) -> None:
    worker = deployment.workers[0]
    prompt = random_prompt(30, NUM_CACHED - 200)
    stream = deployment.gateway.stream(prompt, worker.node.pin, max_tokens=205, **OUTPUT)
    for _ in range(30):
        next(stream)

    worker.engine.request("/pause_generation", {"mode": "retract"}).read()
    try:
        worker.engine.request("/flush_cache", {}).read()
    finally:
        worker.engine.request("/continue_generation", {}).read()

    output, _ = read_output(stream.finish())
    deployment.wait_ready()
    worker.clear_engine_cache()
    check(deployment, worker, prompt + output, NUM_CACHED)


def test_one_misplaced_page_is_caught(deployment: Deployment) -> None:
    worker = deployment.workers[0]
    prompt = save_prompt(deployment, 5)
    with planted(deployment, "misplace"):
        assert not worker.equals_cold_run(prompt, deployment.complete(worker, prompt))


def test_unanswered_load_is_recomputed(deployment: Deployment) -> None:
    worker = deployment.workers[0]
    prompt = save_prompt(deployment, 6)
    with planted(deployment, "lose"):
        check(deployment, worker, prompt, 0)

    wait_until(lambda: worker.node.metric("starling_kv_connector_up"), "a new session")
    worker.clear_engine_cache()
    check(deployment, worker, prompt, NUM_CACHED)


def test_pages_belong_to_the_adapter_that_computed_them(deployment: Deployment) -> None:
    worker = deployment.workers[0]
    prompt = save_prompt(deployment, 7)
    path = deployment.dir / "adapter"

    for seed in (1, 2):
        write_adapter(path, Path(WideLlama.checkpoint()), seed)
        worker.engine.post("/load_lora_adapter", {"lora_name": "tuned", "lora_path": str(path)})
        wait_until(lambda: "tuned" in str(deployment.gateway.get("/v1/models")), "the adapter")

        for num_cached in (0, NUM_CACHED):
            completion = deployment.complete(worker, prompt, model="tuned")
            assert worker.equals_cold_run(prompt, completion, lora_path="tuned")
            assert completion.cached_tokens == num_cached
            worker.clear_engine_cache()
        worker.engine.post("/unload_lora_adapter", {"lora_name": "tuned"})


@pytest.mark.parametrize("flushes", [True, False])
def test_pages_belong_to_the_weights_that_computed_them(
    deployment: Deployment, flushes: bool
) -> None:
    worker = deployment.workers[0]
    base = Path(WideLlama.checkpoint())
    retrained = write_retrained(deployment.dir / "policy", base, 1)
    prompt = random_prompt(8 + flushes, NUM_CACHED + 5)
    deployment.complete(worker, prompt)

    try:
        update_weights(deployment, retrained, flush_cache=flushes)
        check(deployment, worker, prompt, 0)
        worker.clear_engine_cache()
        check(deployment, worker, prompt, NUM_CACHED)
    finally:
        update_weights(deployment, base, flush_cache=flushes)
    check(deployment, worker, prompt, NUM_CACHED)


def test_missing_fence_is_caught(deployment: Deployment) -> None:
    worker = deployment.workers[0]
    base = Path(WideLlama.checkpoint())
    prompt = save_prompt(deployment, 10)

    with planted(deployment, "unfence"):
        update_weights(deployment, write_retrained(deployment.dir / "policy", base, 1))
        is_equal = worker.equals_cold_run(prompt, deployment.complete(worker, prompt))
        update_weights(deployment, base)
    assert not is_equal


def test_decode_worker_loads_the_pages_of_a_prefill_worker(deployment: Deployment) -> None:
    prefill, decode = deployment.workers
    seeds = iter(range(2000, 3000))

    def is_prefilled_remotely() -> bool:
        prompt = random_prompt(next(seeds), 1000)
        loads_before = decode.count_loads()
        assert decode.equals_cold_run(prompt, deployment.gateway.complete(prompt, **OUTPUT))
        return decode.count_loads() > loads_before

    try:
        deployment.gateway.cli("workers", "role", prefill.node.worker, "prefill")
        deployment.gateway.cli("workers", "role", decode.node.worker, "decode")
        wait_until(is_prefilled_remotely, "a remote prefill")
    finally:
        for worker in deployment.workers:
            deployment.gateway.cli("workers", "role", worker.node.worker, "both")
        deployment.wait_ready()


def test_disk_tier_outlives_the_node(deployment: Deployment) -> None:
    worker = deployment.workers[0]
    prompt = save_prompt(deployment, 11)
    for each in reversed(deployment.workers):
        assert each.node.terminate() == 0
    assert worker.engine.complete([1000]).choices

    for each in deployment.workers:
        each.node.restart()
    deployment.wait_ready()
    check(deployment, worker, prompt, NUM_CACHED)
    assert worker.node.metric("starling_kv_tier_fetched_blocks_total", tier="disk") > 0


def test_drain_migrates_streams_and_hands_sessions_over(deployment: Deployment) -> None:
    source, target = deployment.workers
    gateway = deployment.gateway
    # Every stream starts on the source, because the target joins later.
    assert target.node.terminate() == 0
    sessions = [save_prompt(deployment, seed) for seed in (20, 21, 22)]
    prompts = [random_prompt(seed, 100) for seed in (23, 24, 25)]
    streams = [gateway.stream(prompt, max_tokens=300, **OUTPUT) for prompt in prompts]
    for stream in streams:
        next(stream)

    source.engine.request("/slow_down", {"forward_sleep_time": 0.5}).read()
    try:
        target.node.restart()
        deployment.wait_ready()
        assert source.node.terminate() == 0
    finally:
        source.engine.request("/slow_down", {"forward_sleep_time": None}).read()

    for prompt, stream in zip(prompts, streams, strict=True):
        completion = stream.finish()
        assert len(read_output(completion)[0]) == 300
        assert source.equals_cold_run(prompt, completion)
    assert gateway.metric("starling_gateway_migrations_total", outcome="migrated") == len(streams)
    num_loaded = target.node.metric("starling_kv_tier_fetched_blocks_total", tier="host")
    assert num_loaded >= sum(len(prompt) // PAGE_SIZE for prompt in prompts)

    handovers = {"reason": "handover", "outcome": "complete"}
    assert target.node.metric("starling_worker_prefetches_total", **handovers) >= len(sessions)
    for prompt in sessions:
        check(deployment, target, prompt, NUM_CACHED)

    source.node.restart()
    deployment.wait_ready()


def test_self_check_refuses_a_faulty_connector(deployment: Deployment) -> None:
    worker = deployment.workers[0]
    with planted(deployment, "misplace"):
        worker.node.restart()
        deployment.wait_ready()

        assert "self-check failed" in deployment.connector_status(worker)
        check(deployment, worker, save_prompt(deployment, 12), 0)
