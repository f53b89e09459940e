"""Type checks a program that uses typed handles."""

import os
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).parent


def test_mypy_knows_an_actor_through_its_handle(tmp_path: Path) -> None:
    options = ["--strict", "--config-file=", f"--cache-dir={tmp_path}", "--follow-imports=silent"]
    result = subprocess.run(
        [sys.executable, "-m", "mypy", *options, HERE / "typing_cases.py"],
        env={**os.environ, "MYPYPATH": str(HERE.parent / "src")},
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert result.returncode == 0, result.stdout + result.stderr
