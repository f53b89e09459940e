"""Runs client programs and reads the examples in docs/guides/build/clients.md."""

import os
import re
import subprocess
import sys
from pathlib import Path

from harness import ROOT
from harness.process import WAIT_TIMEOUT_S

NODE_DIR = Path(__file__).with_name("node")
DOCUMENTED_URL = "http://127.0.0.1:8000"


def run(*command: object, cwd: Path = NODE_DIR, inherit_env: bool = True, **env: str) -> str:
    """Runs a command with the installed clients on its path, and returns its standard output."""
    path = f"{Path(sys.executable).parent}:{NODE_DIR}/node_modules/.bin:{os.environ['PATH']}"
    result = subprocess.run(
        [str(argument) for argument in command],
        cwd=cwd,
        env={**(os.environ if inherit_env else {}), "PATH": path, **env},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=5 * WAIT_TIMEOUT_S,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout.strip()


def examples(language: str) -> dict[str, str]:
    """Returns the code blocks in `language` by the heading of their section."""
    sections = (ROOT / "docs/guides/build/clients.md").read_text().split("\n## ")
    return {
        section.partition("\n")[0]: code
        for section in sections
        for code in re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)
    }
