#!/usr/bin/env python3
"""Times stock NIXL reading scattered GPU pages from another process over cuda_ipc. Prints JSON.

Needs `scripts/install_gpu_tools.sh nixl`, and a driver: for the emulator, set LD_LIBRARY_PATH.

As in vLLM's NixlConnector, each rank has an agent that registers its whole cache and prepares a
descriptor for every page once. A timed read builds and posts one request per rank, and ends when
all are done. An untimed read comes first. Unlike in vLLM, the ranks of one side share a process
and have no progress threads, whose spinning would slow the emulator's copy threads down.
"""

import argparse
import json
import multiprocessing
import os
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
NIXL_PYTHON = CACHE / "starling/gpu/nixl/bin/python"
HARNESS = Path(__file__).resolve().parents[2] / "tests/engines/harness"

UCX_SETTINGS = {
    "UCX_TLS": "tcp,cuda_copy,cuda_ipc",
    "UCX_NET_DEVICES": "lo",
    # Unless NVML reports NVLinks, UCX reads in small fragments through host memory.
    "UCX_CUDA_IPC_ENABLE_GET_ZCOPY": "on",
    # The cache learns of allocations from hooks that need the CUDA runtime.
    "UCX_MEMTYPE_CACHE": "n",
    "UCX_PROTO_INFO": "y",
}
# A table of UCX_PROTO_INFO, in which one protocol covers reads of all sizes.
ZERO_COPY_READ = r"memory read.* from cuda.*\n(.*\n){3}.*0\.\.inf \| zero-copy +\| cuda_ipc"
POLL_SECONDS = 0.0005
TIMEOUT_SECONDS = 600
# The pattern is written and checked in pieces of about this size.
PIECE_BYTES = 4 << 20


def measure(
    ranks: int, pages: int, page_bytes: int, repeats: int = 3, env: Mapping[str, str] | None = None
) -> dict:
    """Reads `pages` pages on each rank. `env` extends the environment of both processes.

    Raises:
        RuntimeError: A byte is wrong, or UCX did not choose zero-copy reads over cuda_ipc.
    """
    shape = {"ranks": ranks, "pages": pages, "page_bytes": page_bytes, "repeats": repeats}
    done = subprocess.run(
        [NIXL_PYTHON, __file__, "--in-nixl-environment", json.dumps(shape)],
        env={**os.environ, **UCX_SETTINGS, **(env or {})},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
    )
    if done.returncode != 0 or not re.search(ZERO_COPY_READ, done.stdout):
        raise RuntimeError(f"NIXL did not read over cuda_ipc:\n{done.stdout}")

    result = json.loads(re.search(r"^result: (.*)", done.stdout, re.MULTILINE)[1])
    median = statistics.median(result["seconds"])
    return {**shape, "bytes": ranks * pages * page_bytes, "median_seconds": median, **result}


class Rank:
    """One GPU's cache and NIXL agent. Word `i` of rank `r`'s source holds `r << 48 | i`."""

    def __init__(self, side: str, rank: int, gpu: int, pages: int, page_bytes: int) -> None:
        from cuda_driver import Driver
        from nixl_cu12 import nixl_agent, nixl_agent_config

        self.rank = rank
        self.pages = pages
        self.page_bytes = page_bytes
        self.driver = Driver()
        self.gpu = gpu % self.driver.get("cuDeviceGetCount")
        self.context = self.driver.use_gpu(self.gpu)
        self.base = self.driver.allocate(pages * page_bytes)

        config = nixl_agent_config(enable_prog_thread=False)
        self.agent = nixl_agent(f"{side}{rank}", config)
        self.agent.register_memory([(self.base, pages * page_bytes, self.gpu, "")], "VRAM")

    def fill(self) -> None:
        self.driver.call("cuCtxSetCurrent", self.context)
        for piece in self._pieces():
            self.driver.write(self.base + piece.start * self.page_bytes, self._pattern(piece))

    def connect(self, metadata: bytes, base: int, gpu: int) -> None:
        import numpy as np

        def prepare(agent_name: str, base: int, gpu: int):
            starts = range(base, base + self.pages * self.page_bytes, self.page_bytes)
            pages = [(start, self.page_bytes, gpu) for start in starts]
            return self.agent.prep_xfer_dlist(agent_name, pages, "VRAM")

        self.driver.call("cuCtxSetCurrent", self.context)
        self.remote = prepare(self.agent.add_remote_agent(metadata), base, gpu)
        self.local = prepare("NIXL_INIT_AGENT", self.base, self.gpu)
        self.local_pages = np.arange(self.pages, dtype=np.int32)
        self.remote_pages = np.random.default_rng(self.rank).permutation(self.local_pages)

    def start_read(self) -> None:
        self.driver.call("cuCtxSetCurrent", self.context)
        self.request = self.agent.make_prepped_xfer(
            "READ", self.local, self.local_pages, self.remote, self.remote_pages
        )
        self.agent.transfer(self.request)

    def finish_read(self) -> None:
        self.driver.call("cuCtxSetCurrent", self.context)
        while (state := self.agent.check_xfer_state(self.request)) == "PROC":
            time.sleep(POLL_SECONDS)
        assert state == "DONE", state
        self.agent.release_xfer_handle(self.request)

    def check(self) -> None:
        self.driver.call("cuCtxSetCurrent", self.context)
        for piece in self._pieces():
            expected = self._pattern(self.remote_pages[piece.start : piece.stop])
            actual = self.driver.read(self.base + piece.start * self.page_bytes, len(expected))
            assert actual == expected, f"rank {self.rank} has wrong bytes in pages {piece}"

    def _pieces(self) -> list[range]:
        step = max(1, PIECE_BYTES // self.page_bytes)
        return [range(self.pages)[start : start + step] for start in range(0, self.pages, step)]

    def _pattern(self, pages) -> bytes:
        import numpy as np

        words = self.page_bytes // 8
        starts = np.array(pages, dtype=np.int64) * words + (self.rank << 48)
        return (starts[:, None] + np.arange(words)).tobytes()


def serve(pipe, ranks: int, pages: int, page_bytes: int) -> None:
    sources = [Rank("source", rank, rank, pages, page_bytes) for rank in range(ranks)]
    for source in sources:
        source.fill()
    pipe.send([(each.agent.get_agent_metadata(), each.base, each.gpu) for each in sources])

    # Polling for notifications lets UCX accept connections. The pipe closes with the reader.
    while not pipe.poll(10 * POLL_SECONDS):
        for source in sources:
            source.agent.get_new_notifs()


def read(ranks: int, pages: int, page_bytes: int, repeats: int) -> None:
    pipe, remote_pipe = multiprocessing.Pipe()
    server = multiprocessing.get_context("spawn").Process(
        target=serve, args=(remote_pipe, ranks, pages, page_bytes), daemon=True
    )
    server.start()
    remote_pipe.close()

    readers = [Rank("reader", rank, ranks + rank, pages, page_bytes) for rank in range(ranks)]
    for reader, source in zip(readers, pipe.recv(), strict=True):
        reader.connect(*source)

    seconds = []
    for _ in range(1 + repeats):
        start = time.perf_counter()
        for reader in readers:
            reader.start_read()
        for reader in readers:
            reader.finish_read()
        seconds.append(time.perf_counter() - start)

    for reader in readers:
        reader.check()
    result = {"first_seconds": seconds[0], "seconds": seconds[1:], "reader_pid": os.getpid()}
    print(f"\nresult: {json.dumps(result)}", flush=True)

    # The libnl that NIXL's wheel bundles crashes in its destructor.
    server.kill()
    os._exit(0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=1)
    parser.add_argument("--pages", type=int, default=2048, help="per rank")
    parser.add_argument("--page-bytes", type=int, default=16384, help="a multiple of 8")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--in-nixl-environment", type=json.loads, help=argparse.SUPPRESS)
    arguments = vars(parser.parse_args())

    if shape := arguments.pop("in_nixl_environment"):
        sys.path.append(str(HARNESS))
        read(**shape)
    else:
        print(json.dumps(measure(**arguments)))


if __name__ == "__main__":
    main()
