"""TTFT with loaded KV blocks against recomputation and NixlConnector, and the connector's overhead.

Run through `bench/run.py vllm-connector` after `scripts/install_engine.sh vllm`.
"""

import argparse
import json
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from typing import Any

from harness import Client, Cluster, Vllm, free_port
from harness.kv_connector import Deployment, prompt_tokens, random_prompt

# Rounds cycle through these lengths, which leave 3 to 31 tokens in the last block.
PROMPT_LENGTHS = [979, 995, 1023, 1003, 987, 1007, 999]
# vLLM's processes busy-wait for a second after their last step.
SETTLE_SECONDS = 1.1
TTFT_METRIC = "vllm:time_to_first_token_seconds_sum"
NIXL_CONFIG = {"kv_connector": "NixlConnector", "kv_role": "kv_both", "kv_buffer_device": "cpu"}


def start_nixl(cluster: Cluster) -> Vllm:
    env = {"UCX_TLS": "tcp,sm,self", "UCX_NET_DEVICES": "lo"}
    env["VLLM_NIXL_SIDE_CHANNEL_HOST"] = "127.0.0.1"
    env["VLLM_NIXL_SIDE_CHANNEL_PORT"] = str(free_port())
    return cluster.vllm("--kv-transfer-config", json.dumps(NIXL_CONFIG), env=env, wait=False)


def ttft_ms(client: Client, prompt: list[int], headers: Any = None, **params: Any) -> float:
    time.sleep(SETTLE_SECONDS)
    started = time.perf_counter()
    client.complete(prompt, headers, max_tokens=1, **params)
    return 1e3 * (time.perf_counter() - started)


def measure_starling(deployment: Deployment, prompt: list[int]) -> dict[str, float]:
    gateway = deployment.gateway
    source, target = deployment.workers
    gateway.cli("role", source.node.worker, "both")
    times = {"recompute": ttft_ms(gateway, prompt, source.node.pin)}
    for name in ["peer pull", "host tier"]:
        target.clear_engine_cache()
        times[name] = ttft_ms(gateway, prompt, target.node.pin)
    times["engine's own cache"] = ttft_ms(gateway, prompt, target.node.pin)
    # As for NIXL, the prefill engine has the prompt cached, so that the handoff dominates.
    gateway.cli("role", source.node.worker, "prefill")
    gateway.complete(prompt, source.node.pin, max_tokens=1, cache_salt="disaggregated")
    computed = prompt_tokens(target.engine, "local_compute")
    prefill_seconds = source.engine.metric(TTFT_METRIC)
    times["disaggregated"] = ttft_ms(gateway, prompt, cache_salt="disaggregated")
    assert prompt_tokens(target.engine, "local_compute") == computed + 1
    prefill_seconds = source.engine.metric(TTFT_METRIC) - prefill_seconds
    times["disaggregated, after prefill"] = times["disaggregated"] - 1e3 * prefill_seconds
    return times


def measure_nixl(prefill: Vllm, decode: Vllm, prompt: list[int]) -> dict[str, float]:
    """Calls the engines directly, without the proxy that a deployment would add."""
    prefill.complete(prompt, max_tokens=1)
    time.sleep(SETTLE_SECONDS)
    started = time.perf_counter()
    lease = prefill.complete(prompt, max_tokens=1, kv_transfer_params={"do_remote_decode": True})
    prefilled = time.perf_counter()
    decode.complete(prompt, max_tokens=1, kv_transfer_params=lease.chunks[0]["kv_transfer_params"])
    ended = time.perf_counter()
    return {"NIXL": 1e3 * (ended - started), "NIXL, after prefill": 1e3 * (ended - prefilled)}


def compare_ttft(deployment: Deployment, nixl: list[Vllm], rounds: int) -> None:
    samples = defaultdict(list)
    # Round 0 opens the connections and is discarded.
    for index in range(rounds + 1):
        prompt = random_prompt(index, PROMPT_LENGTHS[index % len(PROMPT_LENGTHS)])
        times = measure_starling(deployment, prompt) | measure_nixl(*nixl, prompt)
        print(len(prompt), "tokens:", {name: round(ms) for name, ms in times.items()}, flush=True)
        for name, ms in times.items():
            samples[name].append(ms)
    assert prompt_tokens(nixl[1], "external_kv_transfer") > 900 * rounds
    medians = {name: median(values[1:]) for name, values in samples.items()}
    for name, ms in medians.items():
        ratios = [
            f"{ms / medians[base]:.3f}x {base}"
            for base in ["recompute", "NIXL", "NIXL, after prefill"]
        ]
        print(f"{name:28} {ms:7.0f} ms ", *ratios, sep="  ")


def batch_seconds(gateway: Client, pin: dict[str, str], salt: str) -> float:
    """Runs 8 concurrent requests with 48 uncached prompt tokens and 18 output tokens each."""

    def complete(seed: int) -> None:
        prompt = random_prompt(seed, 48)
        gateway.complete(prompt, pin, max_tokens=18, ignore_eos=True, cache_salt=salt)

    time.sleep(SETTLE_SECONDS)
    started = time.perf_counter()
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(complete, range(8)))
    return time.perf_counter() - started


def compare_throughput(cluster: Cluster, deployment: Deployment, plain: Vllm, rounds: int) -> None:
    gateway = deployment.gateway
    nodes = [cluster.join(gateway, *plain.node_flags), deployment.workers[1].node]
    deployment.wait_ready()
    ratios = []
    for index in range(rounds + 1):
        order = nodes if index % 2 else nodes[::-1]
        seconds = {node: batch_seconds(gateway, node.pin, f"{node.name}{index}") for node in order}
        ratios.append(seconds[nodes[0]] / seconds[nodes[1]])
        print(f"throughput with / without the connector: {ratios[-1]:.3f}", flush=True)
    print(f"median without the first round: {median(ratios[1:]):.3f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=len(PROMPT_LENGTHS))
    rounds = parser.parse_args().rounds
    with Cluster() as cluster:
        print("starting five vLLM servers", flush=True)
        nixl = [start_nixl(cluster), start_nixl(cluster)]
        plain = cluster.vllm(wait=False)
        deployment = Deployment(cluster, Vllm)
        cluster.wait_ready()
        compare_ttft(deployment, nixl, rounds)
        for engine in nixl:
            engine.close()
        compare_throughput(cluster, deployment, plain, 3 * rounds)


if __name__ == "__main__":
    main()
