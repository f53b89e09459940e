"""Generates the tables and plots of bench/RESULTS.md from bench/results/*.json.

The page marks a generated part with `<!-- bench: NAME -->` and `<!-- end -->`. NAME is a file in bench/results.
`python3 bench/report.py --check` needs only the standard library.
"""

import hashlib
import re
import sys
from pathlib import Path

import plots
import records
from harness import ROOT, argument_parser, markdown_row

PAGE = ROOT / "bench/RESULTS.md"
PLOTS = {
    "batch-day": (ROOT / "docs/images/batch-day.svg", plots.draw_batch_day),
    "capacity": (ROOT / "docs/images/capacity.svg", plots.draw_capacity),
    "wait-target": (ROOT / "docs/images/wait-target.svg", plots.draw_wait_target),
}
GENERATED_PART = re.compile(r"(<!-- bench: (\S+) -->).*?(<!-- end -->)", re.DOTALL)


def format_column(values):
    """Gives all numbers the same number of decimals."""
    decimals = max((len(str(value).partition(".")[2]) for value in values if isinstance(value, float)), default=0)
    return [value if isinstance(value, str) else f"{value:,.{decimals}f}" for value in values]


def render_table(columns, rows):
    cells = zip(*map(format_column, zip(*rows)))
    return "\n".join([markdown_row(columns), "|---" * len(columns) + "|", *map(markdown_row, cells)])


def render_record(name):
    record = records.load(name)
    source = f"Measured at {record['commit']} on {record['machine']} ([data](results/{name}.json))."
    tables = [render_table(**table) for table in record["tables"]]
    return "\n\n".join([f"```sh\n{record['command']}\n```", *tables, f"{source}\n{record.get('note', '')}".strip()])


def render_part(match):
    start, name, end = match.groups()
    return "\n\n".join([start, render_record(name), end])


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a file is out of date")
    args = parser.parse_args()
    stale = []

    current = PAGE.read_text(encoding="utf-8")
    expected = GENERATED_PART.sub(render_part, current)
    if not args.check:
        PAGE.write_text(expected, encoding="utf-8")
    elif current != expected:
        stale.append(PAGE)

    for name, (path, draw) in PLOTS.items():
        # A plot carries a digest of its data and code, so that checking it needs no matplotlib.
        record = records.load(name)
        rows = records.rows(record.get("curve") or record["tables"][0])
        digest = hashlib.sha256(repr(rows).encode() + Path(plots.__file__).read_bytes()).hexdigest()
        if not args.check:
            plots.save(path, draw, rows, digest)
        elif not path.exists() or digest not in path.read_text(encoding="utf-8"):
            stale.append(path)

    if stale:
        sys.exit(f"out of date: {', '.join(str(path.relative_to(ROOT)) for path in stale)}; run bench/run.py report")


if __name__ == "__main__":
    main()
