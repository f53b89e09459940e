"""Finds the most turns per second that eight workers serve within a latency target, at real sizes and in virtual time.

A turn is within the target if its first token takes at most 5 s, and the others come at 20 tokens/s. The first seed
finds each design's best number of agents, and the others repeat that load. `host` takes about 40 minutes of
one core, and `disk` twice that.
"""

from __future__ import annotations

import argparse
import functools
import os
import statistics
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import records
from harness import RELEASE, argument_parser, print_header, print_row
from routers import sessions
from routers.wait_target import replay

Flags = dict[str, object]

TARGET = {"slo-ttft-ms": 5_000, "slo-itl-ms": 50}
WORKER = {"blocks": 5_000, "block-size": 256, "kv-kib-per-token": 160, "host-gb-per-sec": 100}
# Starling's default for four of the eight GPUs of a machine with 2 TiB.
HOST_GIB = 512
# No session loses its cache.
UNLIMITED_HOST_GIB = 3_072
DURATION_SECONDS = 2_400

OVERLOAD = 1.5
# Every agent starts with a prompt that no engine has cached. Under overload, that backlog takes twice as long to clear.
OVERLOAD_DURATION_SECONDS = 2 * DURATION_SECONDS


class Setup(NamedTuple):
    name: str
    disk_gib: int
    # Speculative decoding divides the passes over the weights and the context by the tokens that a step accepts.
    steps_per_token: float
    # Where the searches start, for Starling and for the baselines.
    first_loads: tuple[int, int]

    def timing(self) -> str:
        """Returns roofline estimates for Llama 70B in FP8 on four H100s."""
        return f"""\
[curve.terms]
step_ms = {10 * self.steps_per_token:f}
prefill_token_ms = 0.035
attention_million_ms = 1.1
decode_sequence_ms = 0.05
context_token_ms = {0.000015 * self.steps_per_token:.9f}
"""


SETUPS = {
    "host": Setup("Host memory", 0, 1.0, (290, 230)),
    "disk": Setup("Disk and speculation", 3_000, 0.44, (410, 360)),
}


class Design(NamedTuple):
    setup: str
    name: str
    first_load: int
    flags: Flags
    is_overloaded_too: bool = True


class Point(NamedTuple):
    agents: int
    goodput: float
    turns_per_second: float
    hit_rate: float
    ttft_p95_seconds: float
    failed: int


class Result(NamedTuple):
    # The first seed's points, in ascending order of load.
    curve: list[Point]
    # Each seed's point at the best load.
    best: list[Point]
    overloaded: Point | None


def list_designs(args: argparse.Namespace, setup: Setup, common: Flags) -> list[Design]:
    starling = common | {"host-gib": args.host_gib, "disk-gib": setup.disk_gib}
    unlimited = common | {"host-gib": UNLIMITED_HOST_GIB}
    baseline = starling | {"policy": "dynamo", "inclusive-host-tier": True, "max-num-batched-tokens": 2_048}
    sticky = baseline | {"sticky": True, "dynamo-weights": "prefill=8,host=1"}
    ours, theirs = setup.first_loads
    return [
        Design(setup.name, "Starling", ours, starling),
        Design(setup.name, "Starling, unlimited host memory", ours, unlimited, is_overloaded_too=False),
        Design(setup.name, "Sticky routing", theirs, sticky),
        Design(setup.name, "Dynamo's formula", theirs, baseline | {"dynamo-weights": args.dynamo_weights}),
    ]


def measure(binary: Path, design: Design, agents: int, seed: int = 1, seconds: int = DURATION_SECONDS) -> Point:
    run = replay(binary, design.flags | {"concurrency": agents, "seed": seed, "duration-secs": seconds})
    point = Point(
        agents,
        round(run["per_second"] * run["goodput"], 2),
        round(run["per_second"], 2),
        round(run["hit_rate"], 3),
        round(run["ttft"]["p95"] / 1e3, 1),
        run["failed"],
    )
    print(f"{design.setup}, {design.name}, seed {seed}: {point}", file=sys.stderr)
    return point


def find_peak(measure_at: Callable[[int], Point], first_load: int, step: int) -> list[Point]:
    """Returns points in ascending order of load, among them both neighbors of the one with the highest goodput."""
    points = {first_load: measure_at(first_load)}
    while True:
        best = max(sorted(points.values()), key=lambda point: point.goodput).agents
        untried = [agents for agents in (best + step, best - step) if agents > 0 and agents not in points]
        if not untried:
            return sorted(points.values())
        points[untried[0]] = measure_at(untried[0])


def evaluate(args: argparse.Namespace, design: Design) -> Result:
    measure_at = functools.partial(measure, args.binary, design)
    curve = find_peak(measure_at, design.first_load, args.step)
    peak = max(curve, key=lambda point: point.goodput)
    best = [peak, *(measure_at(peak.agents, seed) for seed in range(2, args.seeds + 1))]

    overload = round(OVERLOAD * peak.agents)
    overloaded = measure_at(overload, seconds=OVERLOAD_DURATION_SECONDS) if design.is_overloaded_too else None
    return Result(curve, best, overloaded)


def print_tables(results: list[tuple[Design, Result]]) -> None:
    print_header("Setup", "Design", "Agents", "Turns/s within the target", "By seed")
    for design, result in results:
        goodputs = [point.goodput for point in result.best]
        by_seed = ", ".join(f"{goodput:.2f}" for goodput in goodputs)
        print_row(design.setup, design.name, result.best[0].agents, round(statistics.mean(goodputs), 2), by_seed)

    print_header("Setup", "Design", "Agents", "Turns/s", "Of the design's most, %", "TTFT p95, s", "Failed")
    for design, result in results:
        if point := result.overloaded:
            most = max(other.turns_per_second for other in [*result.curve, point])
            share = round(100 * point.turns_per_second / most)
            figures = [point.agents, point.turns_per_second, share, point.ttft_p95_seconds, point.failed]
            print_row(design.setup, design.name, *figures)


def parse_arguments() -> argparse.Namespace:
    parser = argument_parser(__doc__)
    add = parser.add_argument
    add("--binary", default=RELEASE / "starling")
    add("--setups", nargs="+", choices=SETUPS, default=list(SETUPS), help="default: all")
    add("--host-gib", type=int, default=HOST_GIB, help="host memory per worker; default: %(default)s")
    add("--network", type=float, default=400, help="Gbit/s per worker; default: %(default)s")
    add("--dynamo-weights", default="prefill=64,overlap=2,host=2,disk=1.5", help="default: %(default)s")
    add("--step", type=int, default=30, help="agents between two loads; default: %(default)s")
    add("--seeds", type=int, default=3, help="runs at each design's best load; default: %(default)s")
    sessions.add_sessions_flag(parser)
    records.add_json_flag(parser)
    return parser.parse_args()


def main() -> None:
    args = parse_arguments()
    recorder = records.Recorder(args.json, "capacity", ["--sessions"])
    recorded = sessions.load(args.sessions)

    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(os.cpu_count()) as pool:
        workload = sessions.write(Path(directory, "sessions.jsonl"), recorded)
        cluster = TARGET | WORKER | {"workers": 8, "transfer-gb-per-sec": args.network / 8, "agent-sessions": workload}
        designs = []
        for key in args.setups:
            setup = SETUPS[key]
            timing = Path(directory, f"{key}.toml")
            timing.write_text(setup.timing())
            designs += list_designs(args, setup, cluster | {"timing": timing})
        results = list(zip(designs, pool.map(functools.partial(evaluate, args), designs)))

    print_tables(results)
    curve = {
        "columns": ["setup", "design", *Point._fields],
        "rows": [[design.setup, design.name, *point] for design, result in results for point in result.curve],
    }
    recorder.save(curve=curve, note=f"Input: {sessions.describe(recorded)}.")


if __name__ == "__main__":
    main()
