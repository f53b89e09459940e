"""Checks the KV connector against the scheduler of the installed vLLM."""

import argparse
import os
import sys
from collections import Counter

import vllm

from . import planted_faults, platform
from .settings import deployment_number

platform.activate()

from .runner import Failure, run_seeds  # noqa: E402
from .scale import check_scale  # noqa: E402

SHORT_RUN = 50
LONG_RUN = 1000
# What a run of at least so many seeds must have exercised.
REQUIRED_COUNTS = {
    SHORT_RUN: [
        *("saves", "loads", "required loads", "hand-offs", "preemptions", "aborts"),
        *("rejected drafts", "copies on write", "zeroed blocks", "write-backs", "replays"),
    ],
    LONG_RUN: [
        *("required hand-offs", "peer pulls", "migrations", "disk reads", "kills", "drains"),
        *("timeouts", "prefill checkpoints", "flushes", "requested flushes", "discards"),
    ],
}


def check_seeds(seeds: list[int], num_jobs: int) -> bool:
    counts: Counter[str] = Counter()
    failures = []
    for result in run_seeds(seeds, num_jobs):
        counts += result.counts
        if result.failure:
            failures.append(result.failure)
            print(result.failure.details if len(failures) == 1 else "", flush=True)
        if sys.stdout.isatty():
            print(f"{counts['seeds']} of {len(seeds)} seeds", end="\r", flush=True)

    print(f"vLLM {vllm.__version__}:", ", ".join(f"{counts[key]} {key}" for key in sorted(counts)))
    for failure in failures:
        print(f"FAILED seed {failure.seed}: {failure.summary}")
        print(f"  replay: make test-differential VERSION={vllm.__version__} SEED={failure.seed}")

    required = (names for count, names in REQUIRED_COUNTS.items() if counts["seeds"] >= count)
    if missing := [name for names in required for name in names if not counts[name]]:
        print("FAILED: the seeds had no", ", ".join(missing))
    return not failures and not missing


def find_first_failure(num_jobs: int) -> tuple[int, Failure | None]:
    """Returns how many seeds it took. The seeds of `make test-all` come first."""
    num_seeds = 0
    for seeds in [range(SHORT_RUN), range(SHORT_RUN, LONG_RUN)]:
        results = list(run_seeds(seeds, num_jobs, fail_fast=True))
        num_seeds += sum(result.counts["seeds"] for result in results)
        if failure := next(filter(None, (result.failure for result in results)), None):
            return num_seeds, failure
    return num_seeds, None


def check_planted_faults(num_jobs: int) -> bool:
    missed = []
    for name in planted_faults.FAULTS:
        with planted_faults.plant(name):
            num_seeds, failure = find_first_failure(num_jobs)

        if failure:
            print(f"found after {num_seeds} seeds: {name}")
            print(f"  seed {failure.seed}: {failure.summary}", flush=True)
        else:
            print(f"FAILED: not found in {num_seeds} seeds: {name}", flush=True)
            missed.append(name)
    return not missed


def main() -> bool:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=SHORT_RUN, help="run this many, from 0")
    parser.add_argument("--seed", type=int, help="run one, after those that share its nodes")
    parser.add_argument("--jobs", type=int, default=len(os.sched_getaffinity(0)) + 1)
    parser.add_argument("--plant-faults", action="store_true", help="check the test itself")
    parser.add_argument("--scale", action="store_true", help="compare costs and hits at real sizes")
    arguments = parser.parse_args()

    if arguments.scale:
        return check_scale(arguments.jobs)
    if arguments.plant_faults:
        return check_planted_faults(arguments.jobs)
    if (last := arguments.seed) is None:
        return check_seeds(list(range(arguments.seeds)), arguments.jobs)
    number = deployment_number(last)
    return check_seeds([seed for seed in range(last + 1) if deployment_number(seed) == number], 1)


if __name__ == "__main__":
    sys.exit(not main())
