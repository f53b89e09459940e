"""Times NIXL's reads between two processes, over the transports that UCX_TLS selects.

The arguments and the output are those of bench/transfer.
"""

import argparse
import functools
import json
import os
import random
import select
import subprocess
import sys
import time
from typing import Any

import numpy
from nixl_cu12 import _api as nixl  # type: ignore[import-not-found]

REGION_BYTES = 256 << 20
WARM_UP_PAGE_BYTES = 1 << 20
HANDSHAKE_PREFIX = "TARGET "
TIMEOUT_SECONDS = 30


def allocate_region() -> Any:
    """Returns page-aligned memory that has been faulted in."""
    allocation: Any = numpy.full(REGION_BYTES + 4096, 7, dtype=numpy.uint8)
    start = -allocation.ctypes.data % 4096
    return allocation[start : start + REGION_BYTES]


def run_target(agent: Any, address: int, polls: bool) -> None:
    """Serves until standard input closes."""
    handshake = {"metadata": agent.get_agent_metadata().hex(), "address": address}
    print(HANDSHAKE_PREFIX + json.dumps(handshake), flush=True)
    while not select.select([sys.stdin], [], [], 0 if polls else None)[0]:
        # Without a progress thread, this drives the connections.
        agent.get_new_notifs()


def run_initiator(agent: Any, address: int, target: dict[str, Any], workloads: list[str]) -> None:
    target_name = os.fsdecode(agent.add_remote_agent(bytes.fromhex(target["metadata"])))
    rng = random.Random(5)

    @functools.cache
    def describe_pages(agent_name: str, base: int, page_bytes: int) -> Any:
        table = [(base + offset, page_bytes, 0) for offset in range(0, REGION_BYTES, page_bytes)]
        return agent.prep_xfer_dlist(agent_name, numpy.array(table, dtype=numpy.uint64), "DRAM")

    def time_read_ms(page_bytes: int, count: int) -> float:
        pages = range(REGION_BYTES // page_bytes)
        handle = agent.make_prepped_xfer(
            "READ",
            describe_pages("NIXL_INIT_AGENT", address, page_bytes),
            numpy.array(rng.sample(pages, count), dtype=numpy.int32),
            describe_pages(target_name, target["address"], page_bytes),
            numpy.array(rng.sample(pages, count), dtype=numpy.int32),
        )

        start = time.perf_counter()
        state = agent.transfer(handle)
        while state == "PROC" and time.perf_counter() - start < TIMEOUT_SECONDS:
            state = agent.check_xfer_state(handle)
        elapsed = time.perf_counter() - start

        if state != "DONE":
            sys.exit(f"the transfer ended in state {state}")
        agent.release_xfer_handle(handle)
        return elapsed * 1e3

    time_read_ms(WARM_UP_PAGE_BYTES, REGION_BYTES // WARM_UP_PAGE_BYTES)
    for workload in workloads:
        page_bytes, count, repeats = map(int, workload.split(","))
        ms = [time_read_ms(page_bytes, count) for _ in range(repeats)]
        print(json.dumps({"ms": ms}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workloads", nargs="+", metavar="PAGE_BYTES,PAGES,REPEATS")
    parser.add_argument("--poll", action="store_true", help="busy-poll, without a progress thread")
    parser.add_argument("--target", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()

    config = nixl.nixl_agent_config(enable_prog_thread=not args.poll, backends=["UCX"])
    agent = nixl.nixl_agent("target" if args.target else "initiator", config)
    region = allocate_region()
    agent.register_memory([(region.ctypes.data, REGION_BYTES, 0, "")], "DRAM")

    if args.target:
        run_target(agent, region.ctypes.data, args.poll)
    else:
        command = [sys.executable, *sys.argv, "--target"]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as target:
            lines = (line for line in target.stdout or () if line.startswith(HANDSHAKE_PREFIX))
            handshake = json.loads(next(lines).removeprefix(HANDSHAKE_PREFIX))
            run_initiator(agent, region.ctypes.data, handshake, args.workloads)

    # The agent's destructor would wait for the other process.
    os._exit(0)


if __name__ == "__main__":
    main()
