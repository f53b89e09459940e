"""Measures the calls per second that durable Python actors serve, each after saving its state to a directory.

Every caller has an actor of its own, or a new one for each call. A rate is the median of several rounds, in which
the releases alternate. The store is under TMPDIR, so that disk's fsync time bounds the rates.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import records
from harness import RELEASE, ROOT, Cluster, argument_parser, print_header, print_machine, print_row, run, terminate

PROGRAM = Path(__file__).with_name("durable_calls_program.py")


class Release(NamedTuple):
    binary: Path
    checkout: Path


class Workload(NamedTuple):
    name: str
    method: str
    callers: int
    state_bytes: int = 100
    new_keys: bool = False


WORKLOADS = [
    Workload("Update", "update", 1),
    Workload("Update", "update", 32),
    Workload("Update 64 KiB", "update", 32, state_bytes=1 << 16),
    Workload("Update and move a reminder", "update_and_expire", 32),
    Workload("First update of a key", "update", 32, new_keys=True),
    Workload("No change", "size", 32),
]


def measure(release: Release, python: str, seconds: float) -> list[float]:
    """Returns the rate of each workload on a new node."""
    with Cluster(release.binary) as cluster:
        node = cluster.add_node("host", "--role", "router", "--actor-store", cluster.directory / "store")
        environment = os.environ | {
            "PYTHONPATH": str(release.checkout / "python/src"),
            "STARLING_PYTHON_SOCKET": str(node.data_dir / "python.sock"),
        }
        host = subprocess.Popen([python, str(PROGRAM)], env=environment, stdout=subprocess.DEVNULL)
        try:
            loads = (json.dumps(workload._asdict()) for workload in WORKLOADS)
            return [float(run(python, PROGRAM, load, seconds, env=environment)) for load in loads]
        finally:
            terminate(host)


def describe(rates: tuple[float, ...]) -> str:
    return f"{statistics.median(rates):,.0f} ({min(rates):,.0f} to {max(rates):,.0f})"


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--binary", type=Path, default=RELEASE / "starling")
    parser.add_argument("--baseline-binary", type=Path, help="another release to compare with")
    parser.add_argument("--baseline-checkout", type=Path, help="the source of that release, for its Python package")
    parser.add_argument("--python", help="an interpreter that has msgspec; by default that of the tests")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=2, help="of each workload in each round")
    records.add_json_flag(parser)
    args = parser.parse_args()
    if bool(args.baseline_binary) != bool(args.baseline_checkout):
        sys.exit("pass both --baseline-binary and --baseline-checkout")

    locations = ["--baseline-binary", "--baseline-checkout", "--python"]
    recorder = records.Recorder(args.json, "durable-calls", locations)
    python = args.python or run(ROOT / "scripts/venv.sh").strip()
    releases = [Release(args.binary, ROOT)]
    if args.baseline_binary:
        releases.append(Release(args.baseline_binary, args.baseline_checkout))

    print_machine()
    rounds: list[list[list[float]]] = [[] for _ in releases]
    for number in range(args.rounds):
        for release, results in list(zip(releases, rounds))[:: (-1) ** number]:
            results.append(measure(release, python, args.seconds))

    print_header("Calls", "Callers", "Calls/s", *(["Baseline, calls/s", "Ratio"] if args.baseline_binary else []))
    for workload, *rates in zip(WORKLOADS, *(zip(*results) for results in rounds)):
        ratios = [round(statistics.median(rates[0]) / statistics.median(other), 2) for other in rates[1:]]
        print_row(workload.name, workload.callers, *map(describe, rates), *ratios)
    recorder.save()


if __name__ == "__main__":
    main()
