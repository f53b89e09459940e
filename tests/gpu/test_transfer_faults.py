"""Seeded faults during direct transfers between two prefill and two decode workers."""

import contextlib
import os
import random
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from harness import Cluster, wait_until
from harness.cuda_emulator import CudaEmulator
from harness.gpu_deployment import GpuDeployment, WorkerSpec
from harness.kv_connector import FORCED_OUTPUT, Worker, logprobs, random_prompt

COPY_FAULTS = ["inject fail_d2d", "inject drop_d2d", "inject stall", "inject cuMemcpyBatchAsync_v2"]
FAULTS = [
    *("kill engine", "kill node", "freeze engine", "freeze node", "cancel requests"),
    *(*COPY_FAULTS, "inject cuEventQuery", "inject cuStreamSynchronize"),
]
RESOURCES = [
    *("live_allocations", "live_allocated_bytes", "live_ipc_mappings", "live_host_registrations"),
    *("live_streams", "live_ipc_events"),
]
NUM_REQUESTS = 4
OUTPUT_TOKENS = 2


def start(cluster: Cluster, emulator: CudaEmulator, **options: float) -> GpuDeployment:
    # A chunk takes 20 ms to compute and 10 ms to copy.
    slow_link = emulator.env(gpus=8, d2d_bytes_per_second=50_000_000)
    specs = [WorkerSpec(role, node_env=slow_link) for role in ("prefill", "decode") * 2]
    flags = ["--kv-shape", "llama-70b", "--num-layers", 1, "--poison-released-blocks"]
    flags += ["--max-num-batched-tokens", 128, "--prefill-seconds-per-token", 0.0004]
    flags += ["--late-write-seconds", 0.01]
    deployment = GpuDeployment(cluster, emulator, specs, *flags, **options)
    deployment.wait_for_paths()
    for worker in deployment.workers:
        wait_until(lambda w=worker: deployment.counters(w)["live_host_registrations"], "the lock")
    return deployment


def prompts(rng: random.Random) -> list[list[int]]:
    shared = random_prompt(rng.getrandbits(32), 64)
    sizes = [rng.randrange(300, 500) for _ in range(NUM_REQUESTS)]
    return [shared + random_prompt(rng.getrandbits(32), size) for size in sizes]


def inject(
    deployment: GpuDeployment,
    fault: str,
    victim: Worker,
    rng: random.Random,
    is_done: Callable[[], bool],
) -> bool:
    """Returns false if the requests ended before a driver fault could take effect."""
    action, target = fault.split()
    process = victim.engine if target == "engine" else victim.node
    # The longer pause exceeds the timeouts of the connector and of a transfer.
    pause = rng.choice([0.2, 0.2, 3.5])

    if action == "kill":
        check_worker(deployment, victim)
        process.restart(wait=False)
    elif action == "freeze":
        process.freeze()
        time.sleep(pause)
        process.resume()
    elif action == "inject":
        before = deployment.counters(victim)["injected_faults"]

        def has_fired() -> bool:
            return deployment.counters(victim)["injected_faults"] > before

        deployment.emulator.inject(process.child.pid, target, times=-1 if target == "stall" else 1)
        wait_until(lambda: has_fired() or is_done())
        time.sleep(pause if target == "stall" else 0)
        deployment.emulator.clear(process.child.pid)
        return has_fired()
    return True


def check_worker(deployment: GpuDeployment, worker: Worker) -> None:
    assert deployment.counters(worker)["uses_after_release"] == 0
    worker.engine.request("/check_released_blocks", {}).read()
    for name in ("wrong_loaded_bytes", "wrong_tokens", "blocks_written_after_release"):
        assert worker.engine.metric(f"simulated:{name}_total") == 0, name


def resources(deployment: GpuDeployment) -> list[list[int]]:
    counters = map(deployment.counters, deployment.workers)
    return [[each[name] for name in RESOURCES] for each in counters]


def test_load_spreads_over_prefill_workers(cluster: Cluster, emulator: CudaEmulator) -> None:
    deployment = start(cluster, emulator)

    with ThreadPoolExecutor(8) as pool:
        batch = [random_prompt(seed, 500) for seed in range(48)]
        list(pool.map(lambda prompt: deployment.complete(prompt, max_tokens=32), batch))

    deployment.assert_no_wrong_bytes()
    name = "starling_transfer_leases_closed_total"
    for role, side in [(deployment.prefill, "producer"), (deployment.decode, "consumer")]:
        counts = [worker.node.metric(name, side=side, outcome="complete") for worker in role]
        print(side, counts)
        assert min(counts) >= sum(counts) / 4 > 0


@pytest.mark.parametrize("num_faults", [11, pytest.param(200, marks=pytest.mark.full_size)])
def test_faults_cause_no_wrong_byte_late_write_or_leak(
    cluster: Cluster, emulator: CudaEmulator, num_faults: int
) -> None:
    rng = random.Random(int(os.environ.get("STARLING_CHAOS_SEED", 1)))
    deployment = start(cluster, emulator, connector_timeout_s=2)
    baseline = resources(deployment)
    outcomes: Counter[str] = Counter()

    def copied_bytes() -> list[int]:
        return [deployment.counters(worker)["d2d_bytes"] for worker in deployment.decode]

    def request(prompt: list[int], cancel_after: float | None) -> list[float] | None:
        if cancel_after is None:
            return logprobs(deployment.complete(prompt, OUTPUT_TOKENS))

        body = {"model": deployment.gateway.model, "prompt": prompt}
        with contextlib.closing(deployment.gateway.send("/v1/completions", body)):
            time.sleep(cancel_after)
        return None

    for index in range(num_faults):
        fault = FAULTS[index % len(FAULTS)]
        victim = rng.choice(deployment.workers)
        batch = prompts(rng)
        is_cancelled = fault == "cancel requests"
        delays = [rng.uniform(0.05, 0.3) if is_cancelled else None for _ in batch]

        with ThreadPoolExecutor(NUM_REQUESTS) as pool:
            before = copied_bytes()
            responses = list(map(pool.submit, [request] * NUM_REQUESTS, batch, delays))

            def is_done(responses: list[Future] = responses) -> bool:
                return all(response.done() for response in responses)

            while (after := copied_bytes()) == before and not is_done():
                time.sleep(0.002)
            # Only a receiver's driver copies.
            if fault in COPY_FAULTS:
                victim = deployment.decode[after[0] == before[0]]
            print(f"{index + 1}/{num_faults}: {fault} of {victim.node.name}")

            time.sleep(rng.uniform(0, 0.05))
            outcomes["during a transfer"] += after != before
            outcomes["took effect"] += inject(deployment, fault, victim, rng, is_done)
            outputs = [response.result() for response in responses]

        deployment.wait_routable()
        # An engine that was killed cannot report wrong bytes, but its output shows them.
        if fault == "kill engine":
            oracle = deployment.prefill[0].engine
            params = {"max_tokens": OUTPUT_TOKENS, "cache_salt": "oracle", **FORCED_OUTPUT}
            assert outputs == [logprobs(oracle.complete(each, **params)) for each in batch]

        for worker in deployment.workers:
            worker.wait_idle()
            check_worker(deployment, worker)
        wait_until(lambda: resources(deployment) == baseline, "all GPU resources", timeout=400)
        deployment.wait_for_router("direct-ipc")

    print(outcomes)
    assert outcomes["during a transfer"] >= 0.9 * num_faults
    assert outcomes["took effect"] >= 0.6 * num_faults
