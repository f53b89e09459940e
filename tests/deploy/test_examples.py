"""The chart's values for the recipes and for existing servers, rendered without a cluster."""

import re
from typing import Any

import pytest
import yaml

from commands import CHART, TOOLS, CommandError, run
from harness import starling_binary
from harness.recipes import RECIPES, node_arguments

POD_VARIABLES = {"POD_NAME": "pod", "POD_IP": "::1", "GROUP_INDEX": "0", "GROUP_RANK": "0"}


def render(example: str, *flags: str) -> list[Any]:
    values = f"--values={CHART}/examples/{example}.yaml"
    run(TOOLS / "helm", "lint", "--strict", CHART, values)
    manifests = run(TOOLS / "helm", "template", "starling", CHART, values, *flags)
    return list(filter(None, yaml.safe_load_all(manifests)))


def find_arguments(value: Any) -> list[list[str]]:
    """Returns the arguments of every container that starts an engine."""
    if isinstance(value, dict) and "--" in value.get("args", []):
        return [value["args"]]
    if not isinstance(value, dict | list):
        return []
    children = value.values() if isinstance(value, dict) else value
    return [arguments for child in children for arguments in find_arguments(child)]


def split_engine(arguments: list[str]) -> tuple[list[str], tuple[str, ...]]:
    index = arguments.index("--")
    return arguments[:index], tuple(arguments[index + 1 :])


def check_settings(flags: list[str]) -> str:
    expanded = [re.sub(r"\$\((\w+)\)", lambda it: POD_VARIABLES[it[1]], flag) for flag in flags]
    return run(starling_binary(), "config", "--join", *expanded)


def test_page_has_five_recipes() -> None:
    assert len(RECIPES) == 5


@pytest.mark.parametrize("example", RECIPES)
def test_pods_run_the_recipes_engine_with_valid_settings(example: str) -> None:
    pods = list(map(split_engine, find_arguments(render(example))))
    documented = {split_engine(arguments)[1] for arguments in node_arguments(example)}
    assert {engine for _, engine in pods} == documented

    for (_, *flags), _ in pods:
        check_settings(flags)


def test_pool_in_front_of_existing_servers_runs_no_engine() -> None:
    objects = {(it["kind"], it["metadata"]["name"]): it for it in render("existing-servers")}
    pool = objects["Deployment", "starling-vllm"]["spec"]
    pod = pool["template"]["spec"]
    [container] = pod["containers"]

    assert pool["replicas"] == 2
    assert "initContainers" not in pod
    assert "dns+http://vllm-pods:8000" in check_settings(container["args"])


@pytest.mark.parametrize(
    ("value", "remedy"),
    [
        ("engine.command={vllm}", "remove engine.image and engine.command"),
        ("autoscale=true,workers.vllm.model=m", "remove autoscale"),
        ("engine.urls={http://vllm:8000}", "prefix its URL with dns"),
    ],
)
def test_existing_servers_rule_out_other_values(value: str, remedy: str) -> None:
    with pytest.raises(CommandError, match=remedy):
        render("existing-servers", f"--set=workers.vllm.{value}")


def test_http_route_sends_only_the_api_to_the_gateways_without_a_timeout() -> None:
    objects = {(it["kind"], it["metadata"]["name"]): it for it in render("agents")}
    [rule] = objects["HTTPRoute", "starling"]["spec"]["rules"]
    [backend] = rule["backendRefs"]
    service = objects["Service", backend["name"]]["spec"]

    assert service["selector"]["app.kubernetes.io/component"] == "gateway"
    assert [port["port"] for port in service["ports"]] == [backend["port"]]
    assert rule["matches"] == [{"path": {"type": "PathPrefix", "value": "/v1"}}]
    assert rule["timeouts"] == {"request": "0s"}
    assert "HTTPRoute" not in {it["kind"] for it in render("simulated")}
