"""TTFT with loaded KV blocks against recomputation and NixlConnector, and the connector's overhead.

Run through `bench/run.py vllm-connector ttft|paths|throughput`, after
`scripts/install_engine.sh vllm`.
"""

import argparse
import json
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from statistics import mean, median, stdev
from typing import Any

from harness import Client, Cluster, Vllm, free_port
from harness.kv_connector import Deployment, prompt_tokens, random_prompt

# Rounds cycle through these lengths, which leave 3 to 31 tokens in the last block.
PROMPT_LENGTHS = [979, 995, 1023, 1003, 987, 1007, 999]
# vLLM's processes busy-wait for a second after their last step.
SETTLE_SECONDS = 1.1
TTFT_METRIC = "vllm:time_to_first_token_seconds_sum"
NIXL_CONFIG = {
    "kv_connector": "NixlConnector",
    "kv_role": "kv_both",
    "kv_buffer_device": "cpu",
    # Additional NIXL threads would only compete with the engines for cores.
    "kv_connector_extra_config": {"num_threads": 0},
}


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
    gateway.cli("workers", "role", source.node.worker, "both")
    times = {"recompute": ttft_ms(gateway, prompt, source.node.pin)}
    for name in ["peer pull", "host tier"]:
        target.clear_engine_cache()
        times[name] = ttft_ms(gateway, prompt, target.node.pin)
    times["engine's own cache"] = ttft_ms(gateway, prompt, target.node.pin)
    # As for NIXL, the prefill engine has the prompt cached, so that the handoff dominates.
    gateway.cli("workers", "role", source.node.worker, "prefill")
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


def compare_ttft(cluster: Cluster, rounds: int) -> None:
    nixl = [start_nixl(cluster), start_nixl(cluster)]
    deployment = Deployment(cluster, Vllm)
    cluster.wait_ready()

    samples = defaultdict(list)
    # Round 0 opens the connections and is discarded.
    for index in range(rounds + 1):
        prompt = random_prompt(index, PROMPT_LENGTHS[index % len(PROMPT_LENGTHS)])

        # NIXL's progress thread uses a core even when idle.
        for engine in nixl:
            engine.freeze()
        times = measure_starling(deployment, prompt)
        for engine in nixl:
            engine.resume()
        times |= measure_nixl(*nixl, prompt)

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


def compare_paths(cluster: Cluster, rounds: int) -> None:
    """Times a remote prefill of a prompt that the prefill engine has cached, over each path."""
    deployment = Deployment(cluster, Vllm)
    prefill, decode = deployment.workers
    gateway = deployment.gateway

    samples = defaultdict(list)
    for index in range(rounds):
        prompt = random_prompt(index, PROMPT_LENGTHS[index % len(PROMPT_LENGTHS)])
        gateway.complete(prompt, prefill.node.pin, max_tokens=1)

        for transport, path in [("auto", "direct-ipc"), ("shm", "shm")]:
            decode.clear_engine_cache()
            deployment.restart_nodes(("prefill", "decode"), kv_transport=transport)
            # The first request opens the connection.
            gateway.complete(random_prompt(rounds, 257), max_tokens=1, cache_salt=path)
            before = decode.node.metric("starling_transfer_bytes_total", transport=path)

            samples[path].append(ttft_ms(gateway, prompt))
            assert decode.node.metric("starling_transfer_bytes_total", transport=path) > before

    for path, values in samples.items():
        print(f"{path:12} median {median(values):.0f} ms of", [round(ms) for ms in values])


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


def compare_throughput(cluster: Cluster, rounds: int) -> None:
    """Uses two engines of each kind, because identical engines differ by a few percent."""
    engines = [cluster.vllm(wait=False) for _ in range(2)]
    deployment = Deployment(cluster, Vllm)
    gateway = deployment.gateway
    plain = [cluster.join(gateway, *engine.node_flags) for engine in engines]
    deployment.wait_ready()
    nodes = [plain[0], *(worker.node for worker in deployment.workers), plain[1]]
    ratios = []
    for index in range(rounds + 1):
        seconds = [batch_seconds(gateway, node.pin, f"{node.name}{index}") for node in nodes]
        ratios.append((seconds[0] + seconds[3]) / (seconds[1] + seconds[2]))
        print("without, with, with, without:", *(f"{s:.2f} s" for s in seconds), flush=True)
    error = stdev(ratios[1:]) / rounds**0.5
    print(f"throughput with / without: {mean(ratios[1:]):.3f}, standard error {error:.3f}")


MEASUREMENTS = {"ttft": compare_ttft, "paths": compare_paths, "throughput": compare_throughput}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("measurement", choices=list(MEASUREMENTS))
    parser.add_argument("--rounds", type=int, default=len(PROMPT_LENGTHS))
    arguments = parser.parse_args()
    print("starting the vLLM servers", flush=True)
    with Cluster() as cluster:
        MEASUREMENTS[arguments.measurement](cluster, arguments.rounds)


if __name__ == "__main__":
    main()
