"""Measures startup time, prefix caching, determinism, leaks and recovery from worker failure with a real model."""

import contextlib
import json
import signal
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from harness import ROOT, RUNNING_SEQUENCES, Cluster, count_equal, get, scrape, serving_parser, wait_for

IDLE_GAUGES = (
    "starling_gateway_requests_in_flight",
    "starling_gateway_permits_in_use",
    "starling_router_reservations",
    "starling_streams_open",
    "starling_stream_credit_bytes_outstanding",
    "starling_worker_sequences_running",
    "starling_worker_sequences_waiting",
    "starling_worker_kv_blocks_pinned",
)


def report(name, value):
    print(f"{name:<58} {value}", flush=True)


def report_outputs(name, streams, expected):
    report(f"identical outputs, {name}", f"{count_equal([s.text for s in streams], expected)} of {len(expected)}")


def report_leaks(cluster):
    with contextlib.suppress(SystemExit):
        cluster.wait_for_zero(IDLE_GAUGES)
    for name, node in cluster.nodes.items():
        leaks = {series: value for series, value in scrape(node.url, IDLE_GAUGES).items() if value}
        report(f"nonzero gauges when idle, {name}", leaks or "none")


def is_listed(observer, name):
    return f'"{name}"' in observer.cli("instances", "--json")


def measure_single_node(cluster, prompts, num_requests):
    """Returns the reference output of each prompt."""
    start = time.perf_counter()
    node = cluster.add_node("single", *cluster.worker_flags)
    wait_for("/health", lambda: get(f"{node.url}/health") is not None)
    report("start to healthy", f"{time.perf_counter() - start:.2f} s")
    cluster.wait_ready(1)

    cold = []
    warm = []
    for index in range(5):
        prompt = f"Log {index}. " + " ".join(f"entry {index * 1000 + entry} was read;" for entry in range(190))
        cold.append(cluster.complete(prompt, 4))
        warm.append(cluster.complete(prompt, 4))
    cold_ms = statistics.median(stream.ttft_ms for stream in cold)
    warm_ms = statistics.median(stream.ttft_ms for stream in warm)
    report(
        f"TTFT of {cold[-1].usage['prompt_tokens']} tokens: uncached, cached, ratio",
        f"{cold_ms:.0f} ms, {warm_ms:.0f} ms, {warm_ms / cold_ms:.3f}",
    )

    expected = [cluster.complete(prompt, 32).text for prompt in prompts]
    cached = [cluster.complete(prompt, 32) for prompt in prompts]
    report_outputs("prefix cache hit", cached, expected)
    report("  cached tokens", sum(stream.cached_tokens for stream in cached))
    with ThreadPoolExecutor(len(prompts)) as pool:
        report_outputs("batched", pool.map(lambda prompt: cluster.complete(prompt, 32), prompts), expected)

    for count in range(1, num_requests + 1):
        cluster.complete(f"Short request {count % 50}", 2)
        if count in (num_requests // 10, num_requests):
            report(f"RSS after {count} short requests", f"{node.memory_bytes() / 2**20:.1f} MiB")
    report_leaks(cluster)
    return expected


def measure_kill(cluster, prompts):
    with ThreadPoolExecutor(len(prompts)) as pool:
        streams = pool.map(lambda prompt: cluster.complete(prompt, 400), prompts)
        wait_for("busy workers", lambda: all(cluster.nodes[name].metric(RUNNING_SEQUENCES) for name in ("w1", "w2")))
        start = time.perf_counter()
        cluster.kill("w1")
        outcome = cluster.complete("A new request after the kill", 4).error or "completed"
        report("SIGKILL: next request", f"{outcome} in {time.perf_counter() - start:.2f} s")
        wait_for("the worker's removal", lambda: not is_listed(cluster.gateway, "w1"))
        report("SIGKILL: removed from discovery after", f"{time.perf_counter() - start:.2f} s")
        errors = [stream.error for stream in streams]
    typed = sum("type" in error for error in errors if error)
    report(f"SIGKILL: of {len(errors)} streams, completed / typed error", f"{errors.count(None)} / {typed}")

    restarted = cluster.add_worker("w1")

    def has_served():
        cluster.complete(f"{time.perf_counter()} is a unique prefix", 2)
        return restarted.metric("starling_worker_tokens_generated_total")

    report("restart: ready to first request served", f"{wait_for('the restarted worker', has_served):.2f} s")


def measure_freeze(cluster, seconds):
    process = cluster.nodes["w2"].process
    process.send_signal(signal.SIGSTOP)
    time.sleep(seconds)
    report(f"SIGSTOP for {seconds} s: removed from discovery", not is_listed(cluster.gateway, "w2"))
    process.send_signal(signal.SIGCONT)
    nodes = cluster.nodes.values()
    elapsed = wait_for("the rejoin", lambda: all(is_listed(node, "w1") and is_listed(node, "w2") for node in nodes))
    report("SIGCONT: listed by every node after", f"{elapsed:.2f} s")


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--freeze", type=int, default=30, help="seconds for which a worker is stopped")
    parser.add_argument("--requests", type=int, default=2000)
    args = parser.parse_args()
    entries = json.loads((ROOT / "bench/prompts.json").read_text(encoding="utf-8"))
    prefix = "This is note {0} of a long series; each was written by another hand, on another day, and read by no one. "
    prompts = [prefix.format(i) * 2 + entry["text"] for i, entry in enumerate(entries) if entry["text"] != "LONG"][:8]
    with Cluster(args.binary, "--model", args.model) as cluster:
        expected = measure_single_node(cluster, prompts, args.requests)
    with Cluster(args.binary, "--model", args.model, "--threads", 1) as cluster:
        cluster.add_gateway()
        cluster.add_worker("w1")
        cluster.add_worker("w2")
        cluster.wait_ready(2)
        report_outputs("three nodes", [cluster.complete(prompt, 32) for prompt in prompts], expected)
        measure_kill(cluster, prompts)
        measure_freeze(cluster, args.freeze)
        report_leaks(cluster)


if __name__ == "__main__":
    main()
