"""SGLang's TTFT with a prefix from Starling's host tier, against recomputation and HiCache.

Run through `bench/run.py sglang-connector [--hicache]`, after `scripts/install_engine.sh sglang`.
"""

import argparse
import os
import time
from collections import defaultdict
from statistics import median

from harness import MODEL, Cluster, Node, Sglang
from harness.kv_connector import random_prompt

PROMPT_TOKENS = 1000
NUM_CACHED = PROMPT_TOKENS // Sglang.block_size * Sglang.block_size
# The pool holds one prompt, so each evicts the one before.
ENGINE_FLAGS = ["--model-path", MODEL, "--max-total-tokens", 1072, "--sleep-on-idle"]
HICACHE_FLAGS = ["--enable-hierarchical-cache", "--hicache-ratio=16", "--hicache-io-backend=direct"]
# Lets background saves finish.
SETTLE_SECONDS = 1


def ttft_ms(node: Node, prompt: list[int], num_cached: int) -> float:
    time.sleep(SETTLE_SECONDS)
    started = time.perf_counter()
    completion = node.complete(prompt, max_tokens=1)
    elapsed = time.perf_counter() - started

    assert completion.cached_tokens == num_cached, completion.usage
    return 1e3 * elapsed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hicache", action="store_true", help="use HiCache, which needs a GPU")
    parser.add_argument("--prompts", type=int, default=5, choices=range(2, 16))
    arguments = parser.parse_args()

    command = [*Sglang.base_command(), *ENGINE_FLAGS, *HICACHE_FLAGS * arguments.hicache]
    prompts = [random_prompt(seed, PROMPT_TOKENS) for seed in range(arguments.prompts)]
    samples = defaultdict(list)
    with Cluster() as cluster:
        tier = [] if arguments.hicache else ["--kv-host-size", "1GiB"]
        node = cluster.up(*tier, "--", *command, env=Sglang.base_env())

        for prompt in prompts:
            samples["recompute"].append(ttft_ms(node, prompt, 0))
        for prompt in prompts:
            samples["restore"].append(ttft_ms(node, prompt, NUM_CACHED))
            samples["engine cache hit"].append(ttft_ms(node, prompt, NUM_CACHED))
        num_pages = node.metric("starling_kv_tier_fetched_blocks_total", tier="host")

    for name, values in samples.items():
        print(f"{name}: median {median(values):.0f} ms, {min(values):.0f} to {max(values):.0f}")
    print(f"pages loaded by the node: {num_pages:.0f}; load average: {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()
