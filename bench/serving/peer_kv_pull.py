"""Compares the TTFT of a long prompt when its KV blocks are computed and when they are pulled from a peer.

Two workers have one sequence slot each. A long generation occupies the worker that caches a prefix, so the next request
with that prefix goes to the other worker, which pulls the blocks. Target: 0.4 of the computed TTFT, identical output.
"""

import statistics
import time

from harness import PEER_PULLS, RUNNING_SEQUENCES, Cluster, random_prompt, serving_parser


def run_round(cluster, num_tokens, index):
    prefix = random_prompt(num_tokens, 1_000 + index)
    cluster.complete(prefix, 1)
    time.sleep(0.5)  # Let the KV events reach the index.
    blocker = cluster.stream(prefix + " once", 500).read_first_token().read_in_background()
    pulls_before = cluster.metric(PEER_PULLS)
    pulled = cluster.complete(prefix + " twice", 16)
    if cluster.metric(PEER_PULLS) != pulls_before + 1:
        raise SystemExit("invalid round: expected exactly one pull")
    computed = cluster.complete(random_prompt(num_tokens, 2_000 + index), 16)
    if not blocker.reader.is_alive():
        raise SystemExit("invalid round: the long generation finished too early")
    blocker.cancel()
    cluster.wait_for_zero(RUNNING_SEQUENCES)
    if cluster.complete(prefix + " twice", 16, cache_salt=f"reference-{index}").text != pulled.text:
        raise SystemExit("the output differs after a pull")
    cluster.wait_for_zero(RUNNING_SEQUENCES)
    print(f"round {index + 1}: computed {computed.ttft_ms:.0f} ms, pulled {pulled.ttft_ms:.0f} ms", flush=True)
    return {"computed": computed.ttft_ms, "pulled": pulled.ttft_ms}


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--tokens", type=int, default=1500, help="prompt length")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--threads", type=int, default=1, help="per worker; do not oversubscribe the cores")
    args = parser.parse_args()
    flags = ["--model", args.model, "--max-num-seqs", 1, "--kv-cache-memory-mib", 256, "--threads", args.threads]
    with Cluster(args.binary, *flags) as cluster:
        cluster.add_worker("w0")
        cluster.add_worker("w1")
        cluster.wait_ready(2)
        for seed in range(6):
            cluster.complete(random_prompt(300, seed), 8)
        rounds = [run_round(cluster, args.tokens, index) for index in range(args.rounds)]
    computed = statistics.median(result["computed"] for result in rounds)
    pulled = statistics.median(result["pulled"] for result in rounds)
    print(f"median: computed {computed:.0f} ms, pulled {pulled:.0f} ms, ratio {pulled / computed:.3f} (target 0.4)")


if __name__ == "__main__":
    main()
