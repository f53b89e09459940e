"""Runs vLLM's recipes through `starling up --dry-run`: `dry_run_recipes.py STARLING VLLM SDIST`.

Prints a JSON list with each deployment's capabilities, or its error. vLLM's argument parser must
accept the final command if it accepts the recipe's. The source package has the models' flags, but
not those of the serving strategies, which follow vLLM's deployment guides.
"""

import contextlib
import io
import json
import os
import re
import shlex
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml
from vllm.entrypoints.common.cli_args import make_arg_parser, validate_parsed_serve_args
from vllm.utils.argparse_utils import FlexibleArgumentParser

GROUP = "--engine-group g --engine-group-size 2 --engine-group-rank 1"
WIDE_EP = "--data-parallel-size 16 --data-parallel-size-local 8 --data-parallel-hybrid-lb"
NIXL = json.dumps({"kv_connector": "NixlConnector", "kv_role": "kv_both"})


@dataclass
class Deployment:
    strategy: str
    node_flags: list[str]
    arguments: list[Any]
    env: dict[str, Any]


def list_deployments(recipe: Any) -> Iterator[Deployment]:
    model = recipe["model"]
    variant = recipe["variants"]["default"]
    arguments = [variant.get("model_id", model["model_id"]), *(model.get("base_args") or [])]
    arguments += variant.get("extra_args") or []
    for name, feature in (recipe.get("features") or {}).items():
        if name not in (recipe.get("opt_in_features") or []):
            arguments += feature.get("args") or []

    env = (model.get("base_env") or {}) | (variant.get("extra_env") or {})
    if model.get("default_frontend") == "rust":
        env["VLLM_USE_RUST_FRONTEND"] = 1
    yield Deployment("single node", [], arguments, env)

    strategies = recipe.get("compatible_strategies") or []
    if "multi_node_dep" in strategies:
        flags = [*WIDE_EP.split(), "--enable-expert-parallel"]
        yield Deployment("wide EP", GROUP.split(), arguments + flags, env)
    if "pd_cluster" in strategies:
        overrides = (recipe.get("strategy_overrides") or {}).get("pd_cluster") or {}
        flags = ["--kv-transfer-config", NIXL, *overrides.get("prefill", {}).get("vllm_args", [])]
        yield Deployment("prefill", ["--worker-role", "prefill"], arguments + flags, env)


def read_deployments(sdist: str) -> Iterator[Deployment]:
    with tarfile.open(sdist) as archive:
        for member in archive:
            # Recipes name these relative to the working directory.
            if template := re.fullmatch(r"[^/]+/(examples/\w+\.jinja)", member.name):
                Path("examples").mkdir(exist_ok=True)
                Path(template[1]).write_bytes(archive.extractfile(member).read())
            elif re.fullmatch(r"[^/]+/recipes/models/.*\.yaml", member.name):
                recipe = yaml.load(archive.extractfile(member), yaml.CSafeLoader)
                if "embedding" not in recipe["meta"]["tasks"]:
                    yield from list_deployments(recipe)


def find_parser_error(parser: Any, arguments: list[Any]) -> str | None:
    with contextlib.redirect_stderr(io.StringIO()) as output:
        try:
            validate_parsed_serve_args(parser.parse_args(list(map(str, arguments))))
        except (Exception, SystemExit) as error:
            return output.getvalue().rpartition("error:")[2] or repr(error)
    return None


def main(starling: str, vllm: str, sdist: str) -> None:
    def dry_run(it: Deployment) -> subprocess.CompletedProcess[str]:
        command = [starling, "up", "--dry-run", *it.node_flags, "--", vllm, "serve", *it.arguments]
        env = os.environ | {name: str(value) for name, value in it.env.items()}
        return subprocess.run(list(map(str, command)), env=env, capture_output=True, text=True)

    parser = make_arg_parser(FlexibleArgumentParser())
    deployments = list(read_deployments(sdist))
    results = []
    for it, run in zip(deployments, ThreadPoolExecutor(2).map(dry_run, deployments), strict=True):
        result: dict[str, Any] = {"model": it.arguments[0], "strategy": it.strategy}
        if error := find_parser_error(parser, it.arguments):
            result["invalid"] = error
        elif run.returncode:
            result["error"] = run.stderr
        else:
            words = shlex.split(run.stdout.partition("\n\n")[0])
            result["error"] = find_parser_error(parser, words[words.index("serve") + 1 :])
        result["capabilities"] = dict(re.findall(r"(?m)^ *(\S+) +(on|off|unknown)\b", run.stdout))
        results.append(result)
    print(json.dumps(results))


if __name__ == "__main__":
    main(*sys.argv[1:])
