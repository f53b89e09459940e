"""Compares the TTFT of a long prompt when its KV blocks are computed and when they are read from disk after a restart.

Target: 0.4 of the computed TTFT, with identical output.
"""

import statistics

from harness import Cluster, random_prompt, serving_parser


def serve_once(cluster, prompt):
    """Starts a node, warms it up, completes the prompt and shuts the node down gracefully."""
    cluster.add_worker(
        "w0", "--kv-cache-memory-mib", 128, "--kv-disk-dir", cluster.directory / "kv", "--kv-disk-size", "4GiB"
    )
    cluster.wait_ready(1)
    for seed in (1, 2):
        cluster.complete(random_prompt(20, seed), 4)
    stream = cluster.complete(prompt, 16)
    cluster.stop("w0")
    return stream


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--tokens", type=int, default=1500, help="prompt length")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()

    computed = []
    restored = []
    for index in range(args.rounds):
        prompt = random_prompt(args.tokens, 100 + index)
        with Cluster(args.binary, "--model", args.model) as cluster:
            cold = serve_once(cluster, prompt)
            disk_bytes = sum(file.stat().st_size for file in (cluster.directory / "kv").rglob("blocks"))
            warm = serve_once(cluster, prompt)

        print(
            f"round {index + 1}: computed {cold.ttft_ms:.0f} ms, restored {warm.ttft_ms:.0f} ms, "
            f"{warm.cached_tokens} of {cold.usage['prompt_tokens']} tokens from disk ({disk_bytes / 2**20:.0f} MiB)",
            flush=True,
        )
        if cold.text != warm.text:
            raise SystemExit("the output differs after the restart")

        computed.append(cold.ttft_ms)
        restored.append(warm.ttft_ms)

    cold_ms = statistics.median(computed)
    warm_ms = statistics.median(restored)
    print(f"median: computed {cold_ms:.0f} ms, restored {warm_ms:.0f} ms, ratio {warm_ms / cold_ms:.3f} (target 0.4)")


if __name__ == "__main__":
    main()
