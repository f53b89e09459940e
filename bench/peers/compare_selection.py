"""Compares worker selection latency with dynamo-kv-router 1.6.1 on the same loads and prefix hits.

Runs are interleaved, each in a fresh process. Values are medians, and ratios are medians of the per-pair ratios.
The full routing decision is measured for Starling only.
"""

import collections
import itertools
import statistics

import records
from harness import PEERS_TARGET, RELEASE, argument_parser, json_lines, print_header, print_machine, print_row, run

TARGET_RATIO = 0.5
# Number of workers -> target p50 of a full decision for a prompt of 10,000 tokens.
DECISION_TARGET_US = {32: 20, 1_024: 60, 10_000: 200}
DECISIONS = {"decide": "without lookup", "e2e-few": "prefix on 8 workers", "e2e-all": "prefix on all workers"}
POLICIES = ("starling", "dynamo")
QUANTILES = ("p50", "p99")


def median_us(rows, quantile):
    return statistics.median(row[f"{quantile}_ns"] for row in rows) / 1e3


def verdict(value, target):
    return f"{target}: {'met' if value <= target else '**missed**'}"


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--starling", default=RELEASE / "microbench")
    parser.add_argument("--dynamo", default=PEERS_TARGET / "release/selection")
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--samples", type=int, default=1_000)
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "compare-selection")
    print_machine()
    flags = ["--workers", ",".join(map(str, DECISION_TARGET_US)), "--samples", args.samples]
    commands = [[args.starling, "selection", "--policy", policy] for policy in POLICIES] + [[args.dynamo]]
    results = collections.defaultdict(list)
    for command in commands * args.pairs:
        for row in json_lines(run(*command, *flags)):
            results[row["case"], row.get("policy"), row["workers"]].append(row)

    print_header("workers", "policy", "quantile", "Starling µs", "Dynamo µs", "ratio", "target")
    for workers, policy, quantile in itertools.product(DECISION_TARGET_US, POLICIES, QUANTILES):
        sides = [results["choose", policy, workers], results["choose", None, workers]]
        ratio = statistics.median(row[f"{quantile}_ns"] / peer[f"{quantile}_ns"] for row, peer in zip(*sides))
        target = verdict(ratio, TARGET_RATIO) if policy == "starling" and quantile == "p50" else ""
        medians = [f"{median_us(rows, quantile):.3g}" for rows in sides]
        print_row(workers, policy, quantile, *medians, f"{ratio:.2f}", target)

    print_header("workers", "full decision", "p50 µs", "p99 µs", "target µs")
    for workers, case in itertools.product(DECISION_TARGET_US, DECISIONS):
        rows = results[case, "starling", workers]
        target = "" if case == "decide" else verdict(median_us(rows, "p50"), DECISION_TARGET_US[workers])
        print_row(workers, DECISIONS[case], *(f"{median_us(rows, quantile):.3g}" for quantile in QUANTILES), target)

    recorder.save()


if __name__ == "__main__":
    main()
