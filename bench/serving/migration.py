"""Measures live migration between two worker nodes with a real model.

Each round starts streams on one worker and then makes that worker prefill-only, which migrates them to the other.
Outputs must match an undisturbed run, and no token may be recomputed.

The pause is the time between the source's last token and the target's first. The client gap is a stream's longest
inter-token latency (ITL) around the migration. Target: drain time 2 s.
"""

import collections
import re
import statistics
import time

from harness import (
    MIGRATIONS,
    RECOMPUTED_TOKENS,
    RUNNING_SEQUENCES,
    Cluster,
    count_equal,
    percentile,
    random_prompt,
    scrape,
    serving_parser,
    wait_for,
)

PAUSE = "starling_gateway_migration_pause_seconds"
ROLE_PROPAGATION_S = 1


def start_streams(cluster, prompts, max_tokens, salt):
    streams = [cluster.stream(prompt, max_tokens, cache_salt=salt) for prompt in prompts]
    return [stream.read_in_background() for stream in streams]


def run_round(cluster, prompts, expected, max_tokens, index):
    """Returns each stream's client gap in ms."""
    source = f"w{index % 2}"
    target = f"w{1 - index % 2}"
    cluster.set_role(source, "both")
    cluster.set_role(target, "prefill")
    time.sleep(ROLE_PROPAGATION_S)
    before = {name: cluster.metric(name) for name in (MIGRATIONS, RECOMPUTED_TOKENS, f"{PAUSE}_sum", f"{PAUSE}_count")}
    streams = start_streams(cluster, prompts, max_tokens, f"round-{index}")
    wait_for("decoding", lambda: all(len(stream.chunk_times) >= max_tokens // 4 for stream in streams), timeout=600)
    running = cluster.nodes[source].metric(RUNNING_SEQUENCES)
    cluster.set_role(target, "both")
    time.sleep(ROLE_PROPAGATION_S)

    start = time.perf_counter()
    cluster.set_role(source, "prefill")
    wait_for("the drain", lambda: cluster.nodes[source].metric(RUNNING_SEQUENCES) == 0, timeout=600)
    drain_s = time.perf_counter() - start

    identical = count_equal([stream.join().text for stream in streams], expected)
    delta = {name: cluster.metric(name) - value for name, value in before.items()}
    window_end = start + max(drain_s, 2)
    gaps_ms = [1e3 * max(b - a for a, b in stream.intervals() if start - 0.05 <= a <= window_end) for stream in streams]
    itl_ms = 1e3 * statistics.median(b - a for stream in streams for a, b in stream.intervals() if a < start)
    pause_ms = 1e3 * delta[f"{PAUSE}_sum"] / max(1, delta[f"{PAUSE}_count"])
    print(
        f"round {index + 1}: {delta[MIGRATIONS]:.0f} of {running:.0f} migrated, {identical} identical outputs, "
        f"{delta[RECOMPUTED_TOKENS]:.0f} tokens recomputed, mean pause {pause_ms:.1f} ms, "
        f"max client gap {max(gaps_ms):.0f} ms (normal ITL {itl_ms:.0f} ms), drained in {drain_s:.2f} s (target 2)",
        flush=True,
    )
    if identical != len(prompts) or delta[MIGRATIONS] != running or delta[RECOMPUTED_TOKENS]:
        raise SystemExit("expected every stream to migrate with identical output and no recomputation")
    return gaps_ms


def report_pauses(cluster):
    buckets = collections.Counter()
    for node in cluster.nodes.values():
        for series, count in scrape(node.url, f"{PAUSE}_bucket").items():
            buckets[float(re.search(r'\ble="([^"]+)"', series)[1])] += count
    total = cluster.metric(f"{PAUSE}_count")

    def upper_bound_ms(fraction):
        return 1e3 * min(bound for bound, count in buckets.items() if count >= total * fraction)

    mean_ms = 1e3 * cluster.metric(f"{PAUSE}_sum") / total
    print(f"pause, ms: mean {mean_ms:.1f}, p50 <= {upper_bound_ms(0.5):g}, p99 <= {upper_bound_ms(0.99):g}")


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--streams", type=int, default=8)
    parser.add_argument("--tokens", type=int, default=700, help="output length")
    parser.add_argument("--prompt", type=int, default=300, help="prompt length")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--threads", type=int, default=1, help="per worker; do not oversubscribe the cores")
    args = parser.parse_args()
    prompts = [random_prompt(args.prompt, seed) for seed in range(args.streams)]
    with Cluster(args.binary, "--model", args.model, "--threads", args.threads) as cluster:
        cluster.add_gateway()
        cluster.add_worker("w0")
        cluster.add_worker("w1")
        cluster.wait_ready(2)
        expected = [stream.join().text for stream in start_streams(cluster, prompts, args.tokens, "reference")]
        gaps_ms = []
        for index in range(args.rounds):
            gaps_ms += run_round(cluster, prompts, expected, args.tokens, index)
        report_pauses(cluster)
    print(f"client gap, ms: p50 {statistics.median(gaps_ms):.0f}, p99 {percentile(gaps_ms, 0.99):.0f}")


if __name__ == "__main__":
    main()
