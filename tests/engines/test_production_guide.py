"""Runs the commands of docs/getting-started/production.md on vLLM, and checks their outputs.

Each machine is a directory and a loopback address. `scp` copies between the directories, and
`pip` does nothing, because the binary and the package under test are installed.
"""

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness import ROOT, Cluster, Process, free_port, model_dir, starling_binary, wait_until
from harness.engines import ForkedVllm
from harness.paths import NEWEST_VLLM
from harness.process import START_TIMEOUT_S, WAIT_TIMEOUT_S

pytestmark = pytest.mark.vllm

GUIDE = ROOT / "docs/getting-started/production.md"
STEP = re.compile(r"^```sh\n(.*?)^```\n(?:\n```text\n(.*?)^```)?", re.MULTILINE | re.DOTALL)
STARTS_NODE = re.compile(r"^(?=starling (?:up --name|join))", re.MULTILINE)


def contains_lines(output: str, expected: str) -> bool:
    """Whether the expected lines occur in order. Spacing is ignored, and `…` matches any text."""
    lines = (" ".join(line.split()) for line in output.splitlines())
    patterns = (" ".join(line.split()).split("…") for line in expected.splitlines())
    return all(
        any(re.fullmatch(".*".join(map(re.escape, parts)), line) for line in lines)
        for parts in patterns
    )


@dataclass
class Machine:
    cluster: Cluster
    home: Path
    variables: str
    env: dict[str, str]
    node: Process | None = None

    def start_node(self, script: str, expected: str) -> None:
        if self.node:
            assert self.node.terminate() == 0

        # With `exec`, signals reach the node.
        command = self._shell(STARTS_NODE.sub("exec ", script))
        node = self.node = Process(command, self.env, self.home.with_suffix(".log"))
        self.cluster.processes.append(node)

        def is_ready() -> bool:
            assert node.is_running()
            return "\nready " in node.log()

        wait_until(is_ready, "the node", START_TIMEOUT_S)
        assert contains_lines(node.log(), expected)

    def run(self, script: str, expected: str) -> None:
        """Repeats the script until its output matches, because gossip takes a moment."""

        def matches() -> bool:
            result = subprocess.run(
                self._shell(script),
                env=os.environ | self.env,
                capture_output=True,
                text=True,
                timeout=WAIT_TIMEOUT_S,
            )
            print(result.stdout, result.stderr)
            return result.returncode == 0 and contains_lines(result.stdout, expected)

        wait_until(matches, f"the output of {script}")

    def _shell(self, script: str) -> list[str]:
        return ["env", f"--chdir={self.home}", "bash", "-ec", self.variables + script]


def install_programs(directory: Path) -> dict[str, str]:
    """Returns the environment in which the page's programs are found."""
    programs = directory / "bin"
    programs.mkdir()
    (programs / "starling").symlink_to(starling_binary())
    for name, command in {"pip": "", "scp": f'cp -p "${{@:1:$#-1}}" {directory}/B'}.items():
        (programs / name).write_text(f"#!/bin/bash\n{command}\n")
        (programs / name).chmod(0o755)

    vllm = ForkedVllm.on_release(NEWEST_VLLM)
    vllm.script_command(programs)
    return vllm.base_env() | {"PATH": f"{programs}:{os.environ['PATH']}", "no_proxy": "*"}


def test_every_step_gives_the_documented_output(cluster: Cluster) -> None:
    model_dir()
    env = install_programs(cluster.dir) | {"HF_HUB_OFFLINE": "1"}

    # A reserved port also makes the addresses unique among concurrent runs.
    port = free_port()
    page = GUIDE.read_text().replace("127.0.0.1:8000", f"127.0.0.1:{port}")
    page = page.replace("10.0.0.", f"127.{port // 256}.{port % 256}.")
    (variables, _), *steps = STEP.findall(page)

    machines = {}
    for name in "AB":
        home = cluster.dir / name
        home.mkdir()
        machines[name] = Machine(cluster, home, variables, env | {"XDG_DATA_HOME": str(home)})
    machines["A"].env["STARLING_HTTP"] = f"127.0.0.1:{port}"

    for script, expected in steps:
        print(script)
        for name in script.splitlines()[0].removeprefix("# On ").split(" and "):
            if STARTS_NODE.search(script):
                machines[name].start_node(script, expected)
            else:
                machines[name].run(script, expected)
