"""Buffer allocation, process setup and the measurement loop of the NIXL and Mooncake benchmarks."""

import argparse
import contextlib
import json
import random
import subprocess
import sys

import numpy

BUFFER_BYTES = 256 << 20
HANDSHAKE_PREFIX = "TARGET "


def argument_parser(description):
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("name", help="transport name in the output")
    parser.add_argument("workloads", nargs="+", metavar="LABEL=PAGE_BYTES,PAGES,REPEATS")
    parser.add_argument("--target", action="store_true", help=argparse.SUPPRESS)
    return parser


def allocate_buffer():
    """Returns a page-aligned, pre-faulted buffer."""
    allocation = numpy.full(BUFFER_BYTES + 4096, 7, dtype=numpy.uint8)
    start = -allocation.ctypes.data % 4096
    return allocation[start : start + BUFFER_BYTES]


def send_handshake(**fields):
    print(HANDSHAKE_PREFIX + json.dumps(fields), flush=True)


@contextlib.contextmanager
def target_process():
    """Runs the current script as the passive side of the transfers and yields its handshake."""
    command = [sys.executable, *sys.argv, "--target"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            line = next((line for line in process.stdout if line.startswith(HANDSHAKE_PREFIX)), None)
            if line is None:
                sys.exit("the target process exited before its handshake")
            yield json.loads(line.removeprefix(HANDSHAKE_PREFIX))
        finally:
            process.kill()


def measure(args, pull):
    """Prints JSON lines. `pull(page_bytes, local_pages, remote_pages)` returns elapsed seconds."""
    rng = random.Random(5)
    for workload in args.workloads:
        label, shape = workload.split("=")
        page_bytes, count, repeats = map(int, shape.split(","))
        pages = range(BUFFER_BYTES // page_bytes)
        ms = [1e3 * pull(page_bytes, rng.sample(pages, count), rng.sample(pages, count)) for _ in range(repeats + 1)]
        row = {"transport": args.name, "direction": "pull", "load": label, "bytes": page_bytes * count}
        print(json.dumps(row | {"ms": ms[1:]}), flush=True)  # The first transfer is a warm-up.
