"""Compares an engine alone with the same engine behind Starling's default settings.

  bench/run.py overhead
  bench/run.py overhead --rows chat-1,chat-1024 --seconds 5

The engines are real, and their forward pass is a timed wait. The first run installs them. All rows
take about 12 minutes. A failed request or a wrong cache hit fails the command. bench/README.md
describes the method.
"""

import argparse
import asyncio
import contextlib
import math
import resource
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import uvloop

import harness
import records
from overhead import load, models, sides
from overhead.connection import RequestError
from overhead.estimates import TooFewSamplesError, estimate_rates, estimate_ttft
from overhead.rows import ROWS, Row
from overhead.traffic import Words
from routers import deployment
from routers.timed_vllm import servers
from routers.timed_vllm.spec import OUTPUT_WORD, Counters

SPEED_COLUMNS = [
    *("Row", "Throughput in", "Alone", "Starling", "Ratio"),
    *("TTFT p50 alone, ms", "TTFT p50 with Starling, ms", "Difference, ms", "Short of CPU"),
]
COST_COLUMNS = [
    *("Row", "Engine", "Stands for", "KV connector"),
    *("Engine CPU alone, ms", "Engine CPU with Starling, ms", "Starling's CPU, ms"),
    *("Machine busy, %", "Device hits, %", "Checked hits"),
]
NOTE = (
    "CPU times are per request, or per 1,000 tokens where throughput is in tokens. "
    "A cell with two values has the engine alone first."
)


class Comparison(NamedTuple):
    alone: load.Run
    starling: load.Run
    connector: str
    # Of all engines.
    counters: Counters


def report_progress(row: Row, phase: str) -> None:
    print(f"{time.strftime('%X')} {row.name}: {phase}", file=sys.stderr)


def run_row(row: Row, args: argparse.Namespace) -> Comparison:
    with contextlib.ExitStack() as cleanup:
        directory = Path(
            cleanup.enter_context(tempfile.TemporaryDirectory(prefix="starling-bench-"))
        )
        log = cleanup.enter_context(sides.LOG.open("a"))
        model_dir = models.write(directory, args.model_dir, row.engine.model)
        scripted = (row.resumed or row.traffic).scripted_output
        model = sides.Model(
            model_dir, args.token_ids[OUTPUT_WORD], scripted and scripted.encode(model_dir)
        )
        words = Words(sorted(args.token_ids))
        seconds = args.seconds or row.seconds

        alone = sides.Alone(row, model, directory / "alone")
        report_progress(row, "starting")
        alone.start(log)
        cleanup.callback(alone.stop)
        starling = sides.BehindStarling(row, model, directory / "starling")

        async def prepare_both() -> None:
            await asyncio.gather(*(load.prepare(row, side, words) for side in (alone, starling)))

        # Starling goes first, because an idle engine uses no CPU time, whereas a node might.
        with harness.Cluster(args.binary, log=log) as cluster:
            starling.start(cluster)
            starling.wait_ready()
            alone.wait_ready()
            report_progress(row, "filling the caches")
            uvloop.run(prepare_both())
            report_progress(row, "measuring")
            starling_run = uvloop.run(load.measure(row, starling, words, seconds))
            connector = cluster.connector_states()[0]
        alone_run = uvloop.run(load.measure(row, alone, words, seconds))

        counters = Counters(
            *map(sum, zip(alone.read_counters(), starling.read_counters(), strict=True))
        )
        return Comparison(alone_run, starling_run, connector, counters)


def describe(row: Row, result: Comparison) -> tuple[list[object], list[object]]:
    """Returns the row's cells for `SPEED_COLUMNS` and for `COST_COLUMNS`."""
    runs = [result.alone, result.starling]
    rates = estimate_rates(runs)
    alone, starling = map(estimate_ttft, runs)
    margin = math.hypot(alone.margin, starling.margin)
    busy = [run.after.machine.busy_percent_since(run.before.machine) for run in runs]
    speed = [
        row.name,
        "tokens/s" if row.resumed else "requests/s",
        *(f"{rate:,.{0 if rate >= 1_000 else 1 if rate >= 10 else 3}f}" for rate in rates),
        round(rates[1] / rates[0], 3),
        round(alone.value, 1),
        round(starling.value, 1),
        f"{starling.value - alone.value:+,.1f} ± {margin:,.1f}",
        "yes" if max(busy) > harness.CPU_SHORTAGE_PERCENT else "no",
    ]

    def cpu_ms(run: load.Run, rate: float) -> list[float]:
        num_units = rate * (run.after.at - run.before.at) / (1_000 if row.resumed else 1)
        used = zip(run.before.cpu, run.after.cpu, strict=True)
        return [round(1e3 * (end - start) / num_units, 1) for start, end in used]

    hit_rates = [run.device_hit_rate for run in runs if run.device_hit_rate is not None]
    cost = [
        row.name,
        row.engine.label,
        row.hardware.name,
        result.connector.partition(":")[0],
        cpu_ms(result.alone, rates[0])[0],
        *cpu_ms(result.starling, rates[1]),
        " / ".join(f"{percent:.0f}" for percent in busy),
        " / ".join(f"{100 * rate:.1f}" for rate in hit_rates),
        int(result.counters.checked_hits),
    ]
    return speed, cost


def compare(args: argparse.Namespace) -> list[str]:
    """Prints the tables, and returns the failures."""
    failures = []
    costs = []
    harness.print_machine()
    harness.print_header(*SPEED_COLUMNS)

    for row in args.rows:
        try:
            result = run_row(row, args)
            if result.counters.wrong_hits:
                failures.append(f"{row.name}: {result.counters.wrong_hits:g} cache hits were wrong")
            speed, cost = describe(row, result)
        except Exception as error:
            failures.append(f"{row.name}: {explain(error)}")
            print(failures[-1], file=sys.stderr)
        else:
            harness.print_row(*speed)
            costs.append(cost)

    harness.print_header(*COST_COLUMNS)
    for cost in costs:
        harness.print_row(*cost)
    print(f"\n{NOTE}")
    return failures


def explain(error: BaseException) -> str:
    """Raises `error` again unless it concerns only one row."""
    match error:
        case BaseExceptionGroup():
            return explain(error.exceptions[0])
        case TooFewSamplesError():
            return "too few requests finished; raise --seconds"
        case RequestError() | OSError():
            return f"a request failed: {error!r}; see {sides.LOG}"
    raise error


def parse_rows(text: str) -> list[Row]:
    by_name = {row.name: row for row in ROWS}
    try:
        return [by_name[name] for name in text.split(",")]
    except KeyError as error:
        names = ", ".join(by_name)
        raise argparse.ArgumentTypeError(f"unknown row {error}; expected {names}") from None


def parse_seconds(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError("expected a positive number")
    return float(text)


def main() -> None:
    parser = harness.serving_parser(__doc__)
    names = ", ".join(row.name for row in ROWS)
    parser.add_argument(
        "--rows", type=parse_rows, default=ROWS, help=f"any of {names}; default: all"
    )
    parser.add_argument(
        "--seconds", type=parse_seconds, help="measure each side for this long; default: by row"
    )
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "overhead", ["--model"])

    # Each client has a connection. The servers inherit the limit.
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    args.model_dir = harness.fetch_tokenizer(args.binary, args.model)
    args.token_ids = deployment.single_token_words(args.model_dir)
    servers.install()
    for program in {row.engine.program for row in args.rows}:
        servers.install_engine(program)
    sides.LOG.write_text("")

    if failures := compare(args):
        sys.exit("\n".join(["failed:", *failures]))
    recorder.save(note=NOTE)


if __name__ == "__main__":
    main()
