"""The JSON files of bench/results, each with one run's command, commit, machine and tables. Standard library only."""

from __future__ import annotations

import argparse
import json
import re
import shlex
import sys
from collections.abc import Container, Iterable
from pathlib import Path
from typing import Any

from harness import PRINTED_TABLES, ROOT, describe_machine, run

RESULTS = ROOT / "bench/results"
# These say where things are on one machine, so a recorded command omits them.
LOCATION_FLAGS = {"--json", "--binary", "--baseline", "--load", "--starling", "--dynamo"}


def add_json_flag(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results, with the command and commit")


def portable_command(benchmark: str, omitted_flags: Container[str]) -> str:
    words = ["bench/run.py", benchmark]
    arguments = iter(sys.argv[1:])
    for argument in arguments:
        flag, equals, _ = argument.partition("=")
        if flag not in omitted_flags:
            words.append(re.sub(r"(^|[ =])/\S*/(?=\S)", r"\1", argument))
        elif not equals:
            next(arguments)
    return shlex.join(words)


def checkout_commit() -> str:
    commit = run("git", "rev-parse", "--short=8", "HEAD", cwd=ROOT).strip()
    changes = run("git", "diff", "--name-only", "HEAD", "--", ":!bench/results", ":!*.md", ":!*.svg", cwd=ROOT)
    return f"{commit} with local changes" if changes else commit


class Recorder:
    """Saves the tables that a benchmark prints. Create it before measuring, because the checkout may change."""

    def __init__(self, path: Path | None, benchmark: str, location_flags: Iterable[str] = ()) -> None:
        self.path = path
        if path:
            command = portable_command(benchmark, LOCATION_FLAGS.union(location_flags))
            self.origin = {"command": command, "commit": checkout_commit(), "machine": describe_machine()}

    def save(self, **details: object) -> None:
        if self.path:
            write(self.path, {**self.origin, "tables": PRINTED_TABLES, **details})


def write(path: Path, record: object) -> None:
    # Each row takes one line, which keeps diffs readable.
    text = json.dumps(record, indent=2, ensure_ascii=False)
    flat_list = r"\[\n(?: *[^\s\[\]{}].*\n)+ *\]"
    text = re.sub(flat_list, lambda match: json.dumps(json.loads(match[0]), ensure_ascii=False), text)
    path.write_text(f"{text}\n", encoding="utf-8")


def load(name: str) -> Any:
    return json.loads((RESULTS / f"{name}.json").read_text(encoding="utf-8"))


def rows(table: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns each row as a dictionary from column to value."""
    return [dict(zip(table["columns"], row)) for row in table["rows"]]
