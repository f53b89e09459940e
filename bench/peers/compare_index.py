"""Compares the prefix index with that of dynamo-kv-router 1.6.1 on the same recorded operations.

Runs are interleaved, each in a fresh process. Values are medians, and ratios are medians of the per-pair ratios.
On a busy machine, CPU time per block is more reliable than throughput. Starling's heap and CPU time include the
summaries that its workers keep.
"""

import itertools
import json
import statistics
import tempfile
from pathlib import Path

import records
from harness import PEERS_TARGET, RELEASE, argument_parser, print_header, print_machine, print_row, run_json

# Number of workers -> capacity of each worker's LRU cache, in blocks of 16 tokens.
CACHE_BLOCKS = {16: 16_384, 128: 16_384, 64: 32_768}

# Sessions of 100,000 tokens, in the trace's blocks of 512, overfill four caches of 15 million tokens.
REAL_WORKERS = 4
REAL_CACHE_BLOCKS = 15_000_000 // 16
REAL_SESSIONS = 700
SESSION_TRACE_BLOCKS = 195


def run_pair(args, *arguments):
    return run_json(args.starling, *arguments), run_json(args.dynamo, *arguments)


def run_pairs(args, *arguments):
    return [run_pair(args, *arguments) for _ in range(args.pairs)]


def report(name, pairs, key, unit, scale=1.0):
    """Prints both medians and a ratio that exceeds 1 when Starling is better."""
    medians = [f"{statistics.median(result[key] for result in side) / scale:.3g} {unit}" for side in zip(*pairs)]
    exponent = 1 if unit.endswith("/s") else -1
    ratio = statistics.median((starling[key] / dynamo[key]) ** exponent for starling, dynamo in pairs)
    print_row(name, *medians, f"{ratio:.2f}x")


def measure_throughput(args, log_for):
    for workers, threads in itertools.product((16, 128), (1, 2)):
        for mode, label in (("closed", "events and lookups"), ("apply", "events only")):
            name = f"{workers} workers, {threads} writers, {label}"
            pairs = run_pairs(args, mode, log_for(workers), "--threads", threads)
            report(f"{name}: throughput", pairs, "rate", "M blocks/s", 1e6)
            report(f"{name}: CPU per block", pairs, "cpu_ns_per_block", "ns")


def measure_lookups(args, log_for):
    for workers in CACHE_BLOCKS:
        log = log_for(workers)
        peak_rate = statistics.median(run_json(args.dynamo, "closed", log)["rate"] for _ in range(args.pairs))
        pairs = run_pairs(args, "paced", log, "--rate", peak_rate / 2)
        for quantile in ("p50", "p99", "p999"):
            report(f"{workers} workers, half of Dynamo's peak rate: lookup {quantile}", pairs, f"{quantile}_us", "µs")
        pairs = run_pairs(args, "order", log)
        for quantile in ("p50", "p99"):
            report(f"{workers} workers, trace order: lookup {quantile}", pairs, f"{quantile}_us", "µs")
        report(f"{workers} workers, no writes: lookups", run_pairs(args, "rest", log), "lookups_per_s", "k/s", 1e3)


def measure_memory(args, log_for):
    for workers in (16, 128):
        pairs = [run_pair(args, "memory", log_for(workers))]
        report(f"{workers} workers: heap per live block before the first eviction", pairs, "before", "B")
        report(f"{workers} workers: heap per live block after the trace", pairs, "after", "B")
        mismatches = [f"{row['mismatches']} of {row['checked']}" for row in run_pair(args, "check", log_for(workers))]
        print_row(f"{workers} workers: scores that differ from the oracle", *mismatches, "")


def write_real_size_trace(path):
    """Each session starts, and takes a second turn after a hundred others have started."""
    with path.open("w") as trace:
        for started in range(REAL_SESSIONS):
            for session, new_blocks in ((started, 0), (started - 100, 1)):
                if session >= 0:
                    first = session * (SESSION_TRACE_BLOCKS + 1)
                    ids = range(first, first + SESSION_TRACE_BLOCKS + new_blocks)
                    print(json.dumps({"hash_ids": list(ids)}), file=trace)


def measure_real_sizes(args, log_for):
    log = log_for(REAL_WORKERS)
    name = "100,000-token sessions"
    report(f"{name}: heap per cached token", [run_pair(args, "memory", log)], "after", "B", 16)
    report(f"{name}: CPU per block of an event", run_pairs(args, "apply", log), "cpu_ns_per_block", "ns")
    pairs = run_pairs(args, "rest", log)
    for quantile in ("p50", "p99"):
        report(f"{name}: lookup {quantile}", pairs, f"{quantile}_us", "µs")


PARTS = {
    "real-sizes": measure_real_sizes,
    "throughput": measure_throughput,
    "lookups": measure_lookups,
    "memory": measure_memory,
}


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--starling", default=RELEASE / "prefix-index")
    parser.add_argument("--dynamo", default=PEERS_TARGET / "release/dynamo-index")
    parser.add_argument("--trace", required=True, help="request trace in Mooncake's JSONL format")
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--part", choices=PARTS, action="append", help="run only this part; repeatable")
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "compare-index")
    with tempfile.TemporaryDirectory() as directory:
        real_size_trace = Path(directory, "sessions.jsonl")
        write_real_size_trace(real_size_trace)

        def log_for(workers):
            path = Path(directory, f"{workers}.log")
            if not path.exists():
                trace = real_size_trace if workers == REAL_WORKERS else args.trace
                blocks = CACHE_BLOCKS.get(workers, REAL_CACHE_BLOCKS)
                flags = ["--trace", trace, "--workers", workers, "--lru", blocks, "--out", path]
                run_json(args.starling, "record", *flags)
            return path

        print_machine()
        print_header("measurement", "Starling", "Dynamo", "improvement")
        for part in args.part or PARTS:
            PARTS[part](args, log_for)

    recorder.save()


if __name__ == "__main__":
    main()
