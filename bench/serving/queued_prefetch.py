"""Compares `--mechanisms prefetch=act` with `prefetch=off` as docs/development/testing.md#no-worse-than-off does.

The cluster simulation cannot run a disk tier, so this uses real time, two simulated engines and the disk of TMPDIR.
The agents' sessions exceed the device caches and fit on disk. In `healthy` their turns come in bursts that the workers
finish before the next one, and in `overload` they never pause. Exits with 1 if prefetching fails in either.
"""

import random
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from harness import Cluster, percentile, print_header, print_machine, print_row, serving_parser

NUM_WORKERS = 2
CONTEXT_TOKENS = (4_000, 8_000)
TURN_TOKENS = 80
OUTPUT_TOKENS = (10, 40)
WARMUP_SECONDS = 8
MAX_P99_RATIO = 1.2
PREFETCHED_BLOCKS = 'starling_worker_prefetched_blocks_total{reason="queued"}'


@dataclass
class Workload:
    name: str
    # The shortest time between the starts of an agent's turns.
    period_seconds: float
    min_goodput_ratio: float


WORKLOADS = [Workload("healthy", 8, 0.95), Workload("overload", 0, 1.1)]


@dataclass
class Trials:
    """The results of one mode, pooled over the seeds."""

    latencies: list = field(default_factory=list)
    hit_rates: list = field(default_factory=list)
    errors: list = field(default_factory=list)
    prefetched_blocks: int = 0

    @property
    def goodput(self):
        return len(self.latencies)

    @property
    def p99(self):
        return percentile(self.latencies, 0.99)


def random_text(num_tokens, rng):
    """The simulated engine has one token per byte."""
    return rng.randbytes(num_tokens // 2).hex()


def run_agent(cluster, workload, seconds, rng, trials):
    prompt = random_text(rng.randint(*CONTEXT_TOKENS), rng)
    start = time.monotonic() + WARMUP_SECONDS
    end = start + seconds

    while (sent_at := time.monotonic()) < end:
        prompt += random_text(TURN_TOKENS, rng)
        try:
            usage = cluster.complete(prompt, rng.randint(*OUTPUT_TOKENS))
        except (OSError, KeyError) as error:
            trials.errors.append(error)
            return

        now = time.monotonic()
        if start <= now < end:
            trials.latencies.append(now - sent_at)
            trials.hit_rates.append(usage["prompt_tokens_details"]["cached_tokens"] / len(prompt))
        time.sleep(max(0, sent_at + workload.period_seconds - now))


def run_trial(args, workload, mode, seed, trials):
    with Cluster(args.binary, "--engine", "simulated", "--max-num-seqs", args.max_num_seqs) as cluster:
        cluster.add_gateway("--mechanisms", f"prefetch={mode}")
        for index in range(NUM_WORKERS):
            cluster.add_worker(f"worker{index}", "--kv-disk-dir", cluster.directory / "kv", "--kv-disk-size", "1GiB")
        cluster.wait_ready(NUM_WORKERS)

        rngs = [random.Random(f"{seed}-{index}") for index in range(args.clients)]
        with ThreadPoolExecutor(args.clients) as pool:
            list(pool.map(lambda rng: run_agent(cluster, workload, args.seconds, rng, trials), rngs))
        trials.prefetched_blocks += int(cluster.metric(PREFETCHED_BLOCKS))


def find_failures(workload, off, act):
    checks = {
        "no intervention": act.prefetched_blocks > 0,
        "errors": len(act.errors) <= len(off.errors),
        "goodput": act.goodput >= workload.min_goodput_ratio * off.goodput,
        "p99": act.p99 <= MAX_P99_RATIO * off.p99,
    }
    return [f"{workload.name}: {name}" for name, has_passed in checks.items() if not has_passed]


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--clients", type=int, default=32)
    parser.add_argument("--max-num-seqs", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=16, help="duration of a trial after its warm-up")
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()

    print_machine()
    print_header("Workload", "Mode", "Turns", "p99 (s)", "Hit rate", "Failed", "Prefetched blocks")
    failures = []
    for workload in WORKLOADS:
        results = {"off": Trials(), "act": Trials()}
        for seed in range(args.seeds):
            for mode, trials in results.items():
                run_trial(args, workload, mode, seed, trials)

        for mode, trials in results.items():
            hit_rate = sum(trials.hit_rates) / max(1, trials.goodput)
            cells = [trials.goodput, f"{trials.p99:.2f}", f"{hit_rate:.2f}", len(trials.errors), trials.prefetched_blocks]
            print_row(workload.name, mode, *cells)
        failures += find_failures(workload, **results)

    if failures:
        raise SystemExit("; ".join(failures))


if __name__ == "__main__":
    main()
