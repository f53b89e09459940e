"""Checks that greedy output on every KV transfer path is identical to that of a single worker.

Exits with 1 if an output differs, a request does not take the intended path or a token is recomputed.
"""

import sys
import time
from typing import NamedTuple

from harness import (
    MIGRATIONS,
    PEER_PULLS,
    RECOMPUTED_TOKENS,
    REMOTE_PREFILLS,
    RUNNING_SEQUENCES,
    Cluster,
    count_equal,
    random_prompt,
    serving_parser,
)

TIER_BLOCKS = "starling_kv_tier_fetched_blocks_total"
KV_CACHE = ["--kv-cache-memory-mib", 256]
MIGRATION_BATCH = 8
# Generations must run long enough to be migrated.
MIGRATION_MIN_TOKENS = 48


class PathResult(NamedTuple):
    outputs: list
    requests_on_path: float


def complete_all(cluster, prompts, max_tokens, metric, min_increase=1, worker=None):
    """Completes each prompt; a request took the path if it increased `metric` by at least `min_increase`."""
    outputs = []
    on_path = 0
    for prompt in prompts:
        before = cluster.metric(metric)
        outputs.append(cluster.complete(prompt, max_tokens, worker=worker).text)
        on_path += cluster.metric(metric) - before >= min_increase
    return PathResult(outputs, on_path)


def run_disaggregated(cluster, prompts, max_tokens):
    cluster.add_worker("decode", "--worker-role", "decode", *KV_CACHE)
    cluster.add_worker("prefill", "--worker-role", "prefill", *KV_CACHE)
    cluster.wait_ready(2)
    return complete_all(cluster, prompts, max_tokens, REMOTE_PREFILLS)


def run_migration(cluster, prompts, max_tokens):
    workers = ["w0", "w1"]
    cluster.add_gateway()
    for name in workers:
        cluster.add_worker(name, *KV_CACHE)
    cluster.wait_ready(2)

    def switch_decode_worker():
        workers.reverse()
        cluster.set_role(workers[0], "both")
        cluster.set_role(workers[1], "prefill")

    switch_decode_worker()
    outputs = []
    for start in range(0, len(prompts), MIGRATION_BATCH):
        time.sleep(1)  # Let the roles reach the router.
        batch = prompts[start : start + MIGRATION_BATCH]
        streams = [cluster.stream(prompt, max(MIGRATION_MIN_TOKENS, max_tokens)) for prompt in batch]
        for stream in streams:
            stream.read_first_token().read_in_background()
        switch_decode_worker()
        outputs += [stream.join().text for stream in streams]
        cluster.wait_for_zero(RUNNING_SEQUENCES)
    return PathResult(outputs, cluster.metric(MIGRATIONS))


def run_disk(cluster, prompts, max_tokens):
    flags = ["--kv-disk-dir", cluster.directory / "kv", "--kv-disk-size", "8GiB", *KV_CACHE]
    cluster.add_worker("w0", *flags)
    cluster.wait_ready(1)
    for prompt in prompts:
        cluster.complete(prompt, 1)
    cluster.stop("w0")
    cluster.add_worker("w0", *flags)
    cluster.wait_ready(1)
    return complete_all(cluster, prompts, max_tokens, TIER_BLOCKS)


def start_peers(cluster, *producer_flags):
    cluster.add_worker("producer", *cluster.use_api_keys("key-of-this-bench scopes=pin"), *producer_flags)
    cluster.add_worker("consumer", *KV_CACHE)
    cluster.wait_ready(2)
    # The pull policy needs each worker's measured step time.
    cluster.complete(random_prompt(40, 1), 64, worker="producer")
    cluster.complete(random_prompt(40, 2), 64, worker="consumer")


def run_peer_device(cluster, prompts, max_tokens):
    start_peers(cluster, *KV_CACHE)
    outputs = []
    for prompt in prompts:
        cluster.complete(prompt, 1, worker="producer")
        time.sleep(0.3)  # Let the KV events reach the index.
        outputs.append(cluster.complete(prompt, max_tokens, worker="consumer").text)
    return PathResult(outputs, cluster.metric(PEER_PULLS))


def run_peer_host(cluster, prompts, max_tokens):
    start_peers(cluster, "--kv-cache-memory-mib", 64, "--kv-host-size", "4GiB")
    # The extra prompts evict the measured ones from the device to host memory.
    for prompt in prompts + [random_prompt(280, 9_000 + index) for index in range(20)]:
        cluster.complete(prompt, 1, worker="producer")
    time.sleep(0.5)
    return complete_all(cluster, prompts, max_tokens, TIER_BLOCKS, min_increase=15, worker="consumer")


PATHS = {
    "disaggregated": run_disaggregated,
    "migration": run_migration,
    "disk": run_disk,
    "peer-device": run_peer_device,
    "peer-host": run_peer_host,
}


def main():
    parser = serving_parser(__doc__)
    parser.set_defaults(model=None)
    parser.add_argument("--engine", choices=["embedded", "simulated"], default="embedded")
    parser.add_argument("--prompts", type=int, default=200)
    parser.add_argument("--max-tokens", type=int, default=16)
    parser.add_argument("--only", default=",".join(PATHS), help="default: %(default)s")
    args = parser.parse_args()

    flags = ["--threads", 1]
    if args.model:
        flags += ["--model", args.model]
    if args.engine == "simulated":
        # Simulated output depends on the KV bytes. A small token budget makes prefill slower than a transfer.
        flags += ["--engine", "simulated", "--max-num-batched-tokens", 64]
    prompts = [random_prompt(272 + index * 37 % 16, 5_000 + index) for index in range(args.prompts)]

    with Cluster(args.binary, *flags) as cluster:
        cluster.add_worker("w0", *KV_CACHE)
        cluster.wait_ready(1)
        expected = [cluster.complete(prompt, max(MIGRATION_MIN_TOKENS, args.max_tokens)).text for prompt in prompts]

    passed = True
    for name in args.only.split(","):
        with Cluster(args.binary, *flags) as cluster:
            result = PATHS[name](cluster, prompts, args.max_tokens)
            recomputed = cluster.metric(RECOMPUTED_TOKENS)
        if name == "migration":
            identical = count_equal(result.outputs, expected)
        else:
            identical = sum(bool(text) and full.startswith(text) for text, full in zip(result.outputs, expected))
        passed &= identical == result.requests_on_path == len(prompts) and recomputed == 0
        print(
            f"{name}: {identical} of {len(prompts)} outputs identical, {result.requests_on_path:.0f} took this path, "
            f"{recomputed:.0f} tokens recomputed",
            flush=True,
        )

    sys.exit(not passed)


if __name__ == "__main__":
    main()
