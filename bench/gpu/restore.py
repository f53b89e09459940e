#!/usr/bin/env python3
"""Times restores of a 70B model's blocks from the host cache to four emulated GPUs.

A restore lasts from the engine's request until it sees the reply. The bare copies move the same
pages in prepared batches, on all ranks at once, after each restore. The emulator copies with the
CPU, so only ratios have a meaning. Real pages need 1.7 GiB of memory for every 1,024 tokens.
"""

import argparse
import contextlib
import ctypes
import mmap
import os
import statistics
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

# Goes first, because bench/ has a module named `harness` too.
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests/engines"))

from harness import Cluster, cuda_emulator, wait_until
from harness.cuda_driver import STREAM_ACCESS_ORDER, Driver
from harness.kv_connector import (
    FORCED_OUTPUT,
    SimulatedVllm,
    Worker,
    connector_flags,
    measure,
    random_prompt,
)
from harness.paths import ROOT

NUM_RANKS = 4
NUM_LAYERS = 80
BLOCK_SIZE = 16
BARE_BATCH_ENTRIES = 4096
PORTABLE_REGISTRATION = 1
# The engine's cache holds two prompts, and the first write to each half faults it in.
NUM_WARMUPS = 2


@dataclass(frozen=True)
class Workload:
    num_tokens: int
    page_bytes: int

    @property
    def num_blocks(self) -> int:
        return self.num_tokens // BLOCK_SIZE

    @property
    def num_bytes(self) -> int:
        return self.num_blocks * NUM_LAYERS * NUM_RANKS * self.page_bytes


class BareCopies:
    """Copies a workload's pages from block-major host memory to layer-major device memory."""

    def __init__(self, workload: Workload) -> None:
        self._driver = driver = Driver(str(cuda_emulator.build() / "libcuda.so.1"))
        self._workload = workload
        self._contexts = [driver.use_gpu(rank) for rank in range(NUM_RANKS)]
        self._host = mmap.mmap(-1, workload.num_bytes)
        self._address = ctypes.addressof(ctypes.c_char.from_buffer(self._host))
        ctypes.memset(self._address, 1, workload.num_bytes)
        driver.call("cuMemHostRegister_v2", self._address, len(self._host), PORTABLE_REGISTRATION)

        self._streams = []
        self._batches = []
        for rank, context in enumerate(self._contexts):
            driver.call("cuCtxSetCurrent", context)
            device = driver.allocate(workload.num_bytes // NUM_RANKS)
            self._streams.append(driver.create_stream())
            self._batches.append(list(self._prepare_batches(rank, device)))

    def measure_seconds(self) -> float:
        start = time.monotonic()
        with ThreadPoolExecutor(NUM_RANKS) as pool:
            list(pool.map(self._copy_rank, range(NUM_RANKS)))
        return time.monotonic() - start

    def close(self) -> None:
        for rank in range(NUM_RANKS):
            self._driver.call("cuDevicePrimaryCtxRelease_v2", rank)
        self._host.close()

    def _prepare_batches(self, rank: int, device: int) -> Iterator[list[ctypes.Array]]:
        size = self._workload.page_bytes
        num_blocks = self._workload.num_blocks
        copies = []
        for page in range(num_blocks * NUM_LAYERS):
            block, layer = divmod(page, NUM_LAYERS)
            source = self._address + (page * NUM_RANKS + rank) * size
            copies.append((device + (layer * num_blocks + block) * size, source, size))

        for first in range(0, len(copies), BARE_BATCH_ENTRIES):
            columns = zip(*copies[first : first + BARE_BATCH_ENTRIES], strict=True)
            yield [(ctypes.c_uint64 * len(column))(*column) for column in columns]

    def _copy_rank(self, rank: int) -> None:
        call = self._driver.call
        stream = self._streams[rank]
        attributes = (ctypes.c_int * 6)(STREAM_ACCESS_ORDER)
        starts = (ctypes.c_uint64 * 1)(0)

        call("cuCtxSetCurrent", self._contexts[rank])
        for columns in self._batches[rank]:
            call("cuMemcpyBatchAsync_v2", *columns, len(columns[0]), attributes, starts, 1, stream)
        call("cuStreamSynchronize", stream)


def start_worker(cluster: Cluster, env: dict[str, str], tree: Path, workload: Workload) -> Worker:
    class Engine(SimulatedVllm):
        @classmethod
        def base_command(cls) -> list[str]:
            return [sys.executable, str(tree / "tests/engines/harness/simulated_vllm.py")]

    socket = cluster.dir / "kv.sock"
    flags = ["--device", "cuda", "--kv-shape", "llama-70b", *connector_flags(socket, 60)]
    flags += ["--tensor-parallel-size", NUM_RANKS, "--num-kv-heads", NUM_RANKS]
    flags += ["--head-bytes", workload.page_bytes // BLOCK_SIZE]
    flags += ["--max-model-len", workload.num_tokens + 64, "--prefill-seconds-per-token", 0.0001]
    engine = cluster.start(Engine, *flags, env=env | {"PYTHONPATH": str(tree / "python/src")})

    flags = [*engine.node_flags, "--kv-connector-socket", socket, "--queue-kv-percent", 0]
    flags += ["--kv-host-size", f"{(workload.num_bytes >> 20) + 256}MiB"]
    node = cluster.up(*flags, env=env)
    wait_until(lambda: node.metric("starling_kv_connector_up"), "the connector")
    return Worker(engine, node)


def restore(worker: Worker, prompt: list[int]) -> bool:
    """Serves the prompt, and returns whether all of its blocks came from the host cache."""
    worker.clear_engine_cache()
    with measure(worker) as counts:
        worker.node.complete(prompt, max_tokens=1, **FORCED_OUTPUT)

    assert worker.engine.metric("simulated:wrong_loaded_bytes_total") == 0
    return counts["computed_tokens"] == 1


def measure_row(tree: Path, workload: Workload, num_repeats: int) -> str:
    with Cluster() as cluster, contextlib.closing(BareCopies(workload)) as bare_copies:
        emulator = cuda_emulator.CudaEmulator(cluster.dir / "cuda")
        worker = start_worker(cluster, emulator.env(gpus=NUM_RANKS), tree, workload)
        pid = worker.node.child.pid

        prompt = random_prompt(0, workload.num_blocks * BLOCK_SIZE + 1)
        for _ in range(NUM_WARMUPS):
            # The node skips saves that fall behind, so the prompt may need several runs.
            wait_until(lambda: restore(worker, prompt), "a complete restore", timeout=600)
            bare_copies.measure_seconds()

        samples = []
        for _ in range(num_repeats):
            emulator.clear(pid)
            emulator.inject(pid, "mark_h2d", times=1)
            assert restore(worker, prompt), "part of the prompt was recomputed"

            seconds = worker.engine.metric("simulated:last_load_seconds")
            start = worker.engine.metric("simulated:last_load_end_timestamp_seconds") - seconds
            clock_offset = time.time() - time.monotonic()
            first_copy = emulator.counters(pid)["marked_at_ns"] / 1e9 + clock_offset
            samples.append((first_copy - start, seconds, bare_copies.measure_seconds()))

        delay, seconds, bare = map(statistics.median, zip(*samples, strict=True))
        return (
            f"{workload.num_tokens:,} | {workload.page_bytes:,} B "
            f"| {emulator.counters(pid)['max_batch_entries']:,} "
            f"| {delay * 1e3:.1f} ms ({delay / seconds:.1%}) "
            f"| {seconds:.3f} s | {bare:.3f} s | {seconds / bare:.2f}"
        )


def main() -> None:
    release = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "release/starling"
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add(
        "builds",
        nargs="*",
        default=[str(release)],
        metavar="BINARY[:TREE]",
        help="TREE is the checkout whose connector matches the binary; default: this one",
    )
    add("--shrunk-tokens", type=int, default=100_000, help="with pages of 256 B; 0 skips them")
    add("--real-tokens", type=int, default=8192, help="with pages of 16 KiB; 0 skips them")
    add("--repeats", type=int, default=7)
    arguments = parser.parse_args()

    print("| Binary | Tokens | Page | Largest batch | First copy | Restore | Bare copies | Ratio |")
    print("|---" * 8 + "|")
    workloads = [Workload(arguments.shrunk_tokens, 256), Workload(arguments.real_tokens, 16 << 10)]
    for workload in (each for each in workloads if each.num_tokens):
        for build in arguments.builds:
            binary, _, tree = build.partition(":")
            os.environ["STARLING_TEST_BINARY"] = binary
            row = measure_row(Path(tree or ROOT).resolve(), workload, arguments.repeats)
            print(f"| {binary} | {row} |", flush=True)


if __name__ == "__main__":
    main()
