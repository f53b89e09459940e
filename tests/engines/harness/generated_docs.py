"""Checks the generated part of a page, which `make docs-reference` rewrites."""

import os
import re
from pathlib import Path


def render_table(header: list[str], rows: list[list[str]]) -> str:
    lines = [f"| {' | '.join(row)} |\n" for row in [header, *rows]]
    lines.insert(1, "|---" * len(header) + "|\n")
    return "".join(lines)


def assert_current(page: Path, generated: str) -> None:
    """Asserts that `generated` stands between the page's two comments."""
    before, start, _, end, after = re.split(r"(<!--.*-->\n)", page.read_text())
    current = f"{before}{start}\n{generated}\n{end}{after}"
    if os.environ.get("UPDATE_REFERENCE_DOCS"):
        page.write_text(current)
    assert page.read_text() == current, "run `make docs-reference`"
