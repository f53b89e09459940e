"""The commands of docs/guides/serve/recipes.md, through `--dry-run` and the engines' parsers."""

import os
import re
import shlex
import subprocess
from pathlib import Path

import pytest

from harness import Cluster, Sglang, starling_binary
from harness.engines import ForkedVllm
from harness.paths import NEWEST_VLLM
from harness.recipes import RECIPES, node_arguments

PARSE_VLLM = """
import sys
from vllm.entrypoints.common.cli_args import make_arg_parser, validate_parsed_serve_args
from vllm.utils.argparse_utils import FlexibleArgumentParser
validate_parsed_serve_args(make_arg_parser(FlexibleArgumentParser()).parse_args(sys.argv[1:]))
"""
PARSE_SGLANG = """
import argparse
from sglang.srt.server_args import ServerArgs
parser = argparse.ArgumentParser()
ServerArgs.add_cli_args(parser)
parser.parse_args()
"""


def dry_run(cluster: Cluster, example: str, env: dict[str, str]) -> list[list[str]]:
    """Checks the capabilities of a recipe's nodes, and returns their engines' final commands."""
    # NIXL replaces Starling's connector.
    expected_off = {"offloading", "kv-transfer"} if example == "nixl" else set()

    commands = []
    for subcommand, *arguments in node_arguments(example):
        command = [starling_binary(), subcommand, "--dry-run", *arguments]
        output = subprocess.check_output(command, env=env, cwd=cluster.dir, text=True)
        off = set(re.findall(r"(?m)^(\S+) +off\b", output))
        assert "failover" in output
        assert off - {"engine-codec"} == expected_off, output
        commands.append(shlex.split(output.partition("\n\n")[0]))
    return commands


@pytest.mark.vllm
@pytest.mark.parametrize("example", sorted(RECIPES.keys() - {"sglang"}))
def test_vllm_accepts_the_recipe(cluster: Cluster, example: str) -> None:
    vllm = ForkedVllm.on_release(NEWEST_VLLM)
    programs = cluster.dir / "bin"
    programs.mkdir()
    vllm.script_command(programs)
    env = os.environ | vllm.base_env() | {"PATH": f"{programs}:{os.environ['PATH']}"}

    for command in dry_run(cluster, example, env):
        arguments = command[command.index("serve") + 1 :]
        subprocess.check_call([vllm.python(), "-c", PARSE_VLLM, *arguments], env=env)


@pytest.mark.sglang
def test_sglang_accepts_the_recipe(cluster: Cluster) -> None:
    python = Path(Sglang.base_command()[0])
    env = os.environ | Sglang.base_env() | {"PATH": f"{python.parent}:{os.environ['PATH']}"}

    for command in dry_run(cluster, "sglang", env):
        arguments = command[command.index("sglang.launch_server") + 1 :]
        subprocess.check_call([python, "-c", PARSE_SGLANG, *arguments], env=env)
