"""Finds the most agents that eight workers serve within a latency target, at real sizes and in virtual time.

The target is a TTFT p95 of at most 5 s, and 20 tokens/s for three turns in four. Each design gets more agents until it
misses the target, and its capacity is interpolated between the last two loads. A run takes about a minute of one core.
"""

import functools
import itertools
import math
import os
import statistics
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import records
from harness import RELEASE, argument_parser, print_header, print_row
from routers import sessions
from routers.wait_target import replay

MAX_TTFT_P95_SECONDS = 5
MIN_TOKENS_PER_SECOND = 20

# Roofline estimates for Llama 70B in FP8 on four H100s.
TIMING = """\
[curve.terms]
step_ms = 10.0
prefill_token_ms = 0.035
attention_million_ms = 1.1
decode_sequence_ms = 0.05
context_token_ms = 0.000015
"""
WORKER = {"blocks": 5_000, "block-size": 256, "kv-kib-per-token": 160, "host-gb-per-sec": 100}
# Starling's default for four of the eight GPUs of a machine with 2 TiB.
HOST_GIB = 512
# No session loses its cache.
UNLIMITED_HOST_GIB = 3_072


class Point(NamedTuple):
    agents: int
    turns_per_second: float
    hit_rate: float
    ttft_p95_seconds: float
    tokens_per_second_p25: float
    failed: int

    def excesses(self):
        """Returns the logarithm of how far each figure is from its target, which is positive for a miss."""
        ratios = [self.ttft_p95_seconds / MAX_TTFT_P95_SECONDS, MIN_TOKENS_PER_SECOND / self.tokens_per_second_p25]
        return [math.log(ratio) for ratio in ratios]


def list_designs(args):
    """Returns each design's first load and its flags."""
    baseline = {"policy": "dynamo", "host-gib": args.host_gib, "inclusive-host-tier": True}
    starling = {"host-gib": args.host_gib, "transfer-gb-per-sec": args.network / 8}
    return {
        "Starling": (240, starling),
        "Starling, unlimited host memory": (280, starling | {"host-gib": UNLIMITED_HOST_GIB}),
        "Sticky routing": (160, baseline | {"sticky": True, "dynamo-weights": "prefill=8,host=1"}),
        "Dynamo's formula, tuned": (160, baseline | {"dynamo-weights": args.dynamo_weights}),
    }


def measure(args, flags, agents):
    seeds = range(1, args.seeds + 1)
    runs = [replay(args.binary, flags | {"concurrency": agents, "seed": seed}) for seed in seeds]
    return Point(
        agents,
        round(statistics.median(run["per_second"] for run in runs), 2),
        round(statistics.median(run["hit_rate"] for run in runs), 3),
        round(statistics.median(run["ttft"]["p95"] for run in runs) / 1e3, 2),
        round(1e3 / statistics.median(run["itl"]["p75"] for run in runs), 1),
        sum(run["failed"] for run in runs),
    )


def sweep(args, common_flags, name):
    """Returns points in ascending order of load, from one that meets the target to the first that does not."""
    agents, flags = list_designs(args)[name]
    points = {}
    while agents > 0 and agents not in points:
        point = points[agents] = measure(args, common_flags | flags, agents)
        print(name, point, file=sys.stderr)
        agents += -args.step if max(point.excesses()) > 0 else args.step
    return sorted(points.values())


def interpolate_capacity(points):
    for below, above in itertools.pairwise(points):
        if max(below.excesses()) <= 0 < max(above.excesses()):
            share = min(low / (low - high) for low, high in zip(below.excesses(), above.excesses()) if high > 0)
            return int(below.agents + share * (above.agents - below.agents))
    return 0


def parse_arguments():
    parser = argument_parser(__doc__)
    add = parser.add_argument
    add("--binary", default=RELEASE / "starling")
    add("--host-gib", type=int, default=HOST_GIB, help="host memory per worker; default: %(default)s")
    add("--network", type=float, default=400, help="Gbit/s per worker; default: %(default)s")
    add("--dynamo-weights", default="prefill=64,overlap=2,host=2", help="default: %(default)s")
    add("--step", type=int, default=40, help="agents between two loads; default: %(default)s")
    add("--seeds", type=int, default=3, help="the table shows medians over this many runs")
    sessions.add_sessions_flag(parser)
    records.add_json_flag(parser)
    return parser.parse_args()


def main():
    args = parse_arguments()
    recorder = records.Recorder(args.json, "capacity", ["--sessions"])
    recorded = sessions.load(args.sessions)
    names = list(list_designs(args))

    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(os.cpu_count()) as pool:
        timing = Path(directory, "timing.toml")
        timing.write_text(TIMING)
        workload = sessions.write(Path(directory, "sessions.jsonl"), recorded)
        flags = WORKER | {"workers": 8, "timing": timing, "agent-sessions": workload, "duration-secs": 2_400}
        curves = dict(zip(names, pool.map(functools.partial(sweep, args, flags), names)))

    print_header("Design", "Agents", "Turns/s", "Hit rate", "TTFT p95, s", "Tokens/s p25", "Failed")
    for name, points in curves.items():
        for point in points:
            print_row(name, *point)

    print_header("Design", "Most agents within the target")
    for name, points in curves.items():
        print_row(name, interpolate_capacity(points))
    recorder.save(note=f"Input: {sessions.describe(recorded)}. Seeds per row: {args.seeds}.")


if __name__ == "__main__":
    main()
