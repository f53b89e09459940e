"""Compares calls to a Python actor in another process with Ray's, in interleaved rounds.

  python3 -m venv VENV
  VENV/bin/pip install ray ./python
  bench/run.py compare-actors --peers-python VENV/bin/python

Starling's caller and actor are attached to different nodes, so a call crosses two Unix sockets and an encrypted link.
Ray's are on one node, where the caller connects straight to the actor's process. Both callers use asyncio, and Ray's
actor is measured with a plain and with an async method. Each cell is the median over the rounds.
"""

import asyncio
import os
import statistics
import subprocess
import sys
import time

from harness import RELEASE, Cluster, argument_parser, percentile, print_header, print_machine, print_row, terminate

CONCURRENCY = 64
HOST = """
import sys, starling

@starling.actor("counter")
class Counter:
    count = 0

    def add(self, amount):
        self.count += amount
        return self.count

starling.run(Counter, socket=sys.argv[1])
"""


class RayCounter:
    count = 0

    def add(self, amount):
        self.count += amount
        return self.count


class AsyncRayCounter(RayCounter):
    async def add(self, amount):
        return super().add(amount)


async def latencies_us(add, seconds):
    samples = []
    end = time.perf_counter() + seconds
    while (start := time.perf_counter()) < end:
        await add(1)
        samples.append((time.perf_counter() - start) * 1e6)
    return samples


async def measure(add, seconds):
    """Returns p50 and p99 of one call at a time, and the calls per second of concurrent callers."""
    before = await add(0)
    sequential = await latencies_us(add, seconds)
    start = time.perf_counter()
    concurrent = await asyncio.gather(*(latencies_us(add, seconds) for _ in range(CONCURRENCY)))
    elapsed = time.perf_counter() - start

    num_calls = sum(map(len, concurrent))
    assert await add(0) - before == len(sequential) + num_calls
    return percentile(sequential, 0.5), percentile(sequential, 0.99), num_calls / elapsed


async def compare(systems, rounds, seconds):
    results = {name: [] for name in systems}
    for add in systems.values():
        await measure(add, 1)
    for number in range(rounds):
        print(f"round {number + 1} of {rounds}", file=sys.stderr)
        for name, add in systems.items():
            results[name].append(await measure(add, seconds))

    print_header("System", "Latency p50, µs", "p99, µs", f"Calls/s, {CONCURRENCY} callers")
    for name, rows in results.items():
        print_row(name, *(f"{statistics.median(column):,.0f}" for column in zip(*rows)))


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--binary", default=RELEASE / "starling")
    parser.add_argument("--peers-python", help="an interpreter that has Ray and Starling's package")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2)
    args = parser.parse_args()
    if args.peers_python and args.peers_python != sys.executable:
        os.execv(args.peers_python, [args.peers_python, __file__, *sys.argv[1:], "--peers-python", ""])

    import ray

    import starling

    print_machine()
    ray.init(include_dashboard=False, log_to_driver=False)
    with Cluster(args.binary) as cluster:
        sockets = [cluster.add_node(name, "--role", "none").data_dir / "python.sock" for name in ("caller", "host")]
        host = subprocess.Popen([sys.executable, "-c", HOST, sockets[1]])
        plain, asynchronous = (ray.remote(cls).remote() for cls in (RayCounter, AsyncRayCounter))
        systems = {
            "Starling": starling.get_actor("counter", "key", socket=sockets[0]).add,
            f"Ray {ray.__version__}, plain method": plain.add.remote,
            f"Ray {ray.__version__}, async method": asynchronous.add.remote,
        }
        try:
            asyncio.run(compare(systems, args.rounds, args.seconds))
        finally:
            terminate(host)


if __name__ == "__main__":
    main()
