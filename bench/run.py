#!/usr/bin/env python3
"""Usage: bench/run.py [--no-build] NAME [ARGUMENTS...]

Builds a benchmark in release mode and runs it. Results are recorded in bench/RESULTS.md.
"""

import os
import subprocess
import sys
from typing import NamedTuple

import environments
from harness import PEERS_TARGET, RELEASE, ROOT

# Binaries that are built in workspaces of their own under bench/peers.
PEER_CRATES = {"dynamo-index"}


class Benchmark(NamedTuple):
    description: str
    command: list
    binaries: tuple
    # Whether it runs in the environment of bench/requirements/harness.txt.
    needs_packages: bool = False


def script(description, module, *binaries):
    return Benchmark(description, [sys.executable, "-m", module], binaries)


def script_with_packages(description, module, *binaries):
    return script(description, module, *binaries)._replace(needs_packages=True)


def serving(description, module):
    return script(description, f"serving.{module}", "starling")


def native(description, binary, *arguments):
    return Benchmark(description, [str(RELEASE / binary), *arguments], (binary,))


GROUPS = {
    "Serving": {
        "interfaces": script(
            "CPU time of every interface at two sizes", "gateways.interfaces", "starling", "http-load", "actor-calls"
        ),
        "next-turn": serving("CPU time for a turn of one of many long chats", "next_turn"),
        "durable-calls": serving("calls per second to durable actors", "durable_calls"),
        "response-store": serving("latency of storing a response, and the handover of a full store", "response_store"),
        "request-records": script("queries after a million requests", "gateways.request_records", "starling", "http-load"),
        "noisy-neighbor": serving("tenant isolation under abusive workloads", "noisy_neighbor"),
        "queued-prefetch": serving("agents on a disk tier, with and without prefetching", "queued_prefetch"),
        "network-faults": serving("recovery from partitions, freezes and packet loss (root)", "network_faults"),
    },
    "Microbenchmarks": {
        "index": native("prefix index throughput and memory", "prefix-index"),
        "fleet": script("one router with up to 1,000 full caches", "routers.fleet", "starling", "fleet"),
    },
    "Simulations": {
        "replay": native("routing policies on a request trace", "starling", "bench", "replay"),
        "capacity": script_with_packages("the most turns within a latency target", "routers.capacity", "starling"),
        "wait-target": script_with_packages("agent throughput against tail latency", "routers.wait_target", "starling"),
        "membership": native("membership and discovery with up to 10,000 nodes", "membership-scale"),
    },
    "Comparisons": {
        "agents": script_with_packages("coding agents beside Dynamo and sglang-router", "routers.agents", "starling"),
        "batch": script_with_packages("a batch job beside agents, against sglang-router", "batch.compare", "starling"),
        "batch-day": script_with_packages("a day of agents, with and without a batch job", "batch.day", "starling"),
        "overhead": script_with_packages("an engine alone and behind Starling", "overhead.compare", "starling"),
        "gateways": script("CPU time beside other gateways", "gateways.compare", "starling", "http-load"),
        "compare-index": script("prefix index against Dynamo", "peers.compare_index", "prefix-index", "dynamo-index"),
        "compare-transfer": script("KV transfer against NIXL", "peers.compare_transfer", "transfer"),
    },
    "Tools": {
        "to-gguf": script("convert a Hugging Face model to GGUF", "tools.to_gguf"),
        "golden-outputs": script("regenerate the reference greedy outputs", "tools.golden_outputs"),
        "golden-tokens": script("regenerate the reference token IDs", "tools.golden_tokens"),
        "report": script_with_packages("regenerate the tables and plots from bench/results", "report"),
    },
}


def build(binary):
    if binary in PEER_CRATES:
        flags = ["--manifest-path", ROOT / "bench/peers" / binary / "Cargo.toml", "--target-dir", PEERS_TARGET]
    else:
        flags = ["--manifest-path", ROOT / "Cargo.toml", "--workspace", "--bin", binary]
    if subprocess.call(["cargo", "build", "--release", "--locked", *flags]):
        sys.exit(f"failed to build {binary}")


def main():
    arguments = [argument for argument in sys.argv[1:] if argument != "--no-build"]
    if not arguments or arguments[0] in ("-h", "--help"):
        print(__doc__, end="")
        for title, group in GROUPS.items():
            print(f"\n{title}:")
            for name, benchmark in group.items():
                print(f"  {name:20}{benchmark.description}")
        return
    name = arguments.pop(0)
    benchmark = next((group[name] for group in GROUPS.values() if name in group), None)
    if benchmark is None:
        sys.exit(f"unknown benchmark {name!r}; run bench/run.py for the list")
    script_help = benchmark.command[0] == sys.executable and {"-h", "--help"} & set(arguments)
    if "--no-build" not in sys.argv and not script_help:
        for binary in benchmark.binaries:
            build(binary)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(ROOT / "bench"), os.environ.get("PYTHONPATH")]))
    program = environments.install("harness") if benchmark.needs_packages else benchmark.command[0]
    os.execv(program, [program, *benchmark.command[1:], *arguments])


if __name__ == "__main__":
    main()
