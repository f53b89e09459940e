"""Runs the programs that `make test-deploy` installs."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from harness import ROOT

CHART = ROOT / "deploy/helm/starling"
TOOLS = (
    Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "starling/deploy-tools/bin"
)
COMMAND_TIMEOUT_S = 600


class CommandError(Exception):
    """A command exited with an error. The message is its output."""


def run(*command: object, stdin: str = "", env: Mapping[str, str] | None = None) -> str:
    """Runs a command and returns its standard output."""
    result = subprocess.run(
        [str(argument) for argument in command],
        input=stdin,
        env={**os.environ, **(env or {})},
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
    )
    if result.returncode != 0:
        raise CommandError(result.stderr + result.stdout)
    return result.stdout
