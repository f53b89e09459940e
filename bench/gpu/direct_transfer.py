#!/usr/bin/env python3
"""Times Starling and stock NIXL moving the pages of one 8,192-token prompt between emulated GPUs.

Needs `scripts/install_gpu_tools.sh nixl`, STARLING_TEST_BINARY, the environment of
`scripts/venv.sh`, and 16 GiB of memory. The emulator copies with the CPU, so only the ratio has a
meaning. Both times run from the first read to the last, into memory that has been written before.
"""

import statistics
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/engines"))

import nixl_read

from harness import Cluster
from harness.cuda_emulator import CudaEmulator
from harness.gpu_deployment import GpuDeployment, WorkerSpec
from harness.kv_connector import random_prompt

NUM_TOKENS = 8192
# The engines' caches hold two prompts.
NUM_WARMUPS = 2
NUM_REPEATS = 7
# Ranks, layers, blocks, and the bytes of a layer's page on one rank.
MODELS = {"llama-70b": (4, 80, 512, 16 << 10), "deepseek-v3": (8, 61, 128, 72 << 10)}


def time_starling(model: str, layout: str) -> float:
    flags = ["--kv-shape", model, "--kv-layout", layout, "--max-model-len", NUM_TOKENS + 2]
    flags += ["--max-num-batched-tokens", NUM_TOKENS, "--prefill-seconds-per-token", 0.0005]
    specs = [
        WorkerSpec(role, MODELS[model][0], node_flags=["--kv-host-size", "128MiB"])
        for role in ("prefill", "decode")
    ]

    with Cluster() as cluster:
        deployment = GpuDeployment(cluster, CudaEmulator(cluster.dir / "cuda"), specs, *flags)
        deployment.wait_for_paths()
        node = deployment.decode[0].node

        totals = []
        for seed in range(NUM_WARMUPS + NUM_REPEATS):
            deployment.complete(random_prompt(seed, NUM_TOKENS + 1), max_tokens=1)
            totals.append(node.metric("starling_transfer_duration_seconds_sum"))

        deployment.assert_no_wrong_bytes()
        assert deployment.num_loads() == len(totals)
        return statistics.median(totals[i] - totals[i - 1] for i in range(NUM_WARMUPS, len(totals)))


def time_nixl(model: str, layout: str) -> float:
    ranks, layers, blocks, page_bytes = MODELS[model]
    pages = layers * blocks
    if layout == "block-major":
        pages, page_bytes = blocks, layers * page_bytes

    with Cluster() as cluster:
        env = CudaEmulator(cluster.dir / "cuda").env(gpus=2 * ranks)
        return nixl_read.measure(ranks, pages, page_bytes, NUM_REPEATS, env)["median_seconds"]


def main() -> None:
    print("| Model | Layout | Starling | NIXL | Ratio |\n|---|---|---|---|---|")
    for model in MODELS:
        for layout in ("layer-major", "block-major"):
            ours, nixl = time_starling(model, layout), time_nixl(model, layout)
            row = f"| {model} | {layout} | {ours:.2f} s | {nixl:.2f} s | {ours / nixl:.2f} |"
            print(row, flush=True)


if __name__ == "__main__":
    main()
