"""Sweeps `--max-session-wait-secs` in virtual time, to show what tail latency buys in throughput.

The `scaled` workload has the sizes and engine timing of `bench/run.py agents`. The `real` one has the recorded token
counts and pauses, and the timing of an 8B model on one GPU. The last row of each is the limit: no session waits, and
KV memory is so large that none loses its cache.
"""

import json
import math
import statistics
import subprocess
import tempfile
from pathlib import Path

import records
from harness import RELEASE, argument_parser, integers, print_header, print_row
from routers import agents, sessions
from routers.sizes import SIZES
from routers.timed_vllm.spec import BLOCK_SIZE

REPLAY_BLOCK_SIZE = 16
# Enough for the longest context of every agent, three times over.
UNLIMITED_MEMORY_FACTOR = 16

SCALED = SIZES["scaled"]
SCALED_TIMING = f"""\
[curve.terms]
step_ms = {SCALED.timing.step_ms:f}
prefill_token_ms = {SCALED.timing.prefill_token_ms:f}
decode_sequence_ms = {SCALED.timing.decode_sequence_ms:f}
attention_million_ms = 0.0
context_token_ms = 0.0
"""


def merge_ids(runs):
    """Converts a scaled prompt to the replay's IDs of 64 tokens. Rounding positions keeps common prefixes equal."""
    merged = []
    position = 0
    for first, count in runs:
        start = math.ceil(position / SCALED.prompt_divisor)
        position += count
        if length := math.ceil(position / SCALED.prompt_divisor) - start:
            merged.append([first, length])
    return merged


def scaled_flags(recorded, directory):
    scaled = [sessions.scale(session, SCALED) for session in recorded]
    for session in scaled:
        for turn in session["turns"]:
            turn["blocks"] = merge_ids(turn["blocks"])

    timing = directory / "timing.toml"
    timing.write_text(SCALED_TIMING)
    return {
        "agent-sessions": sessions.write(directory / "scaled.jsonl", scaled),
        "concurrency": 96,
        "duration-secs": 240,
        "workers": agents.ENGINES,
        "blocks": SCALED.num_blocks * BLOCK_SIZE // REPLAY_BLOCK_SIZE,
        "max-num-batched-tokens": SCALED.max_num_batched_tokens,
        "timing": timing,
    }


def real_flags(recorded, directory):
    return {
        "agent-sessions": sessions.write(directory / "real.jsonl", recorded),
        "concurrency": 200,
        "duration-secs": 1_800,
        "workers": 8,
        "blocks": 65_536,
        "timing": "analytical",
    }


def replay(binary, flags):
    with tempfile.TemporaryDirectory() as directory:
        report = Path(directory, "report.json")
        command = [binary, "bench", "replay", "--json", report]
        for flag, value in ({"policy": "starling"} | flags).items():
            command.append(f"--{flag}" if value is True else f"--{flag}={value}")

        # Failed requests also make the exit code nonzero, but leave a report that counts them.
        code = subprocess.call(command, stdout=subprocess.DEVNULL)
        if not report.exists():
            raise SystemExit(f"the replay exited with {code}")
        return json.loads(report.read_text())["points"][0]["summary"]


def sweep(args, sizes, flags, targets):
    variants = {target: {"max-session-wait-secs": target} for target in targets}
    variants["default"] = {}
    variants["unlimited KV"] = {"max-session-wait-secs": 0, "blocks": flags["blocks"] * UNLIMITED_MEMORY_FACTOR}

    for target, overrides in variants.items():
        runs = [replay(args.binary, flags | overrides | {"seed": seed}) for seed in range(1, args.seeds + 1)]
        print_row(
            sizes,
            target,
            round(statistics.median(run["per_second"] for run in runs), 2),
            round(statistics.median(run["hit_rate"] for run in runs), 2),
            round(statistics.median(run["ttft"]["p50"] for run in runs) / 1e3, 2),
            round(statistics.median(run["ttft"]["p99"] for run in runs) / 1e3, 1),
            round(statistics.median(run["e2e"]["p99"] for run in runs) / 1e3, 1),
            sum(run["failed"] for run in runs),
        )


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--binary", default=RELEASE / "starling")
    parser.add_argument("--scaled-targets", type=integers, default="0,4,8,16,32", help="default: %(default)s")
    parser.add_argument("--real-targets", type=integers, default="0,60,120,240,480", help="default: %(default)s")
    parser.add_argument("--seeds", type=int, default=3, help="the table shows medians over this many runs")
    sessions.add_sessions_flag(parser)
    records.add_json_flag(parser)
    args = parser.parse_args()

    recorder = records.Recorder(args.json, "wait-target", ["--sessions"])
    recorded = sessions.load(args.sessions)

    latency = ["TTFT p50, s", "TTFT p99, s", "End-to-end p99, s"]
    print_header("Sizes", "Wait target, s", "Turns/s", "Hit rate", *latency, "Failed")
    with tempfile.TemporaryDirectory() as directory:
        sweep(args, "scaled", scaled_flags(recorded, Path(directory)), args.scaled_targets)
        sweep(args, "real", real_flags(recorded, Path(directory)), args.real_targets)
    recorder.save(note=f"Input: {sessions.describe(recorded)}. Seeds per row: {args.seeds}.")


if __name__ == "__main__":
    main()
