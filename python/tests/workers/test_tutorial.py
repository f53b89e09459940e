"""Runs the commands of docs/getting-started/tutorial.md, and checks their outputs."""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

from local_node import BINARY, ROOT, TIMEOUT

TUTORIAL = ROOT / "docs/getting-started/tutorial.md"
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
# Commands that only read eventually consistent state, and are repeated until their output matches.
QUERIES = ("starling instances", "starling requests", "curl -s http://127.0.0.1:8000/metrics")


@dataclass
class Step:
    """An `sh` block, and the `text` block after it."""

    command: str
    output: str = ""


def code_blocks(markdown: str) -> list[tuple[str, str]]:
    return re.findall(r"^```(\w+)\n(.*?)^```", markdown, re.MULTILINE | re.DOTALL)


def read_steps() -> list[Step]:
    steps = []
    for language, code in code_blocks(TUTORIAL.read_text(encoding="utf-8")):
        if language == "sh":
            steps.append(Step(code))
        elif language == "text":
            assert not steps[-1].output, f"two outputs for {steps[-1].command}"
            steps[-1].output = code
    return steps


def contains_lines(output: str, expected: str) -> bool:
    """Whether the expected lines occur in order. Spacing is ignored, and `…` matches any text."""
    lines = (" ".join(line.split()) for line in output.splitlines())
    for expected_line in expected.splitlines():
        pattern = ".*".join(map(re.escape, " ".join(expected_line.split()).split("…")))
        if not any(re.fullmatch(pattern, line) for line in lines):
            return False
    return True


def poll() -> Iterator[None]:
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        yield
        time.sleep(0.05)


class Terminal:
    """A Bash session that stops at the first failed command. `close` kills all its processes."""

    def __init__(self, checkout: Path, name: str) -> None:
        self._log = checkout / f"{name}.log"
        self._offset = 0

        env = {k: v for k, v in os.environ.items() if not k.startswith("STARLING_")}
        env["XDG_DATA_HOME"] = str(checkout)
        env["STARLING_MODEL"] = os.environ["STARLING_TEST_MODEL"]
        env["STARLING_SERVED_MODEL_NAME"] = MODEL
        env["no_proxy"] = "127.0.0.1"
        with self._log.open("ab") as log:
            self._shell = subprocess.Popen(
                ["bash", "-e", "-o", "pipefail"],
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=checkout,
                env=env,
                bufsize=0,
                start_new_session=True,
            )

    def close(self) -> None:
        with self._shell, suppress(ProcessLookupError):
            os.killpg(self._shell.pid, signal.SIGKILL)

    def send(self, command: str) -> None:
        self._offset = self._log.stat().st_size
        self._shell.stdin.write(command.encode())

    def output(self) -> str:
        """Returns what has been printed since the last command was sent."""
        return self._log.read_bytes()[self._offset :].decode(errors="replace")

    def wait_for(self, expected: str) -> None:
        for _ in poll():
            if contains_lines(self.output(), expected):
                return
            if self._shell.poll() is not None:
                break
        raise AssertionError(f"expected:\n{expected}\ngot:\n{self.output()}")

    def run(self, command: str) -> None:
        self.send(f"{command}printf '\\n[finished]\\n'\n")
        self.wait_for("[finished]")

    def query(self, command: str, expected: str) -> None:
        for _ in poll():
            self.run(f"{command.rstrip()} || true\n")
            if contains_lines(self.output(), expected):
                return
        raise AssertionError(f"expected:\n{expected}\ngot:\n{self.output()}")


def create_checkout(checkout: Path) -> None:
    """Imitates a checkout in which everything is built, and whose `make up` picks free ports."""
    (checkout / "Makefile").symlink_to(ROOT / "Makefile")
    (checkout / "python").symlink_to(ROOT / "python")
    (checkout / "target/debug").mkdir(parents=True)
    (checkout / "target/debug/starling").symlink_to(BINARY)

    scripts = {
        "up.sh": 'exec target/debug/starling up --bind 127.0.0.1:0 --http 127.0.0.1:0 "$@"',
        "venv.sh": f"echo {shlex.quote(sys.executable)}",
    }
    (checkout / "scripts").mkdir()
    for name, command in scripts.items():
        script = checkout / "scripts" / name
        script.write_text(f"#!/bin/sh\n{command}\n")
        script.chmod(0o755)


def test_tutorial_with_real_model() -> None:
    make_up, *steps = read_steps()
    with ExitStack() as cleanup:
        # pytest's own temporary paths can be too long for a socket.
        checkout = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        create_checkout(checkout)
        first = cleanup.enter_context(closing(Terminal(checkout, "first")))
        second = cleanup.enter_context(closing(Terminal(checkout, "second")))

        first.send(make_up.command)
        first.wait_for("ready …")
        node = json.loads((checkout / "starling/node.json").read_text())

        def remap(text: str) -> str:
            addresses = {"127.0.0.1:7400": node["address"], "127.0.0.1:8000": node["http"]}
            return re.sub("|".join(addresses), lambda match: addresses[match[0]], text)

        first.wait_for(remap(make_up.output))
        for step in steps:
            print(step.command)
            if step.command.startswith(QUERIES):
                second.query(remap(step.command), remap(step.output))
            else:
                second.run(remap(step.command))
                second.wait_for(remap(step.output))


def test_python_excerpts_match_the_example() -> None:
    example = (ROOT / "python/examples/counter.py").read_text()
    for language, code in code_blocks(TUTORIAL.read_text(encoding="utf-8")):
        assert language != "python" or code in example
