"""The KV connector's start-up self-check. `-s` prints its durations and margins."""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness import Cluster, Engine, Node, wait_until
from harness.kv_connector import (
    FORCED_OUTPUT,
    SimulatedVllm,
    Worker,
    connector_flags,
    logprobs,
    prompt_tokens,
    random_prompt,
)
from harness.paths import MODEL
from harness.tiny_models import TinyLlama

CHECKS = "starling_kv_connector_self_checks_total"
PREFIX_TOKENS = 256


def wait_for_verdict(node: Node) -> str:
    verdict = wait_until(lambda: re.search("self-check (passed|failed).*", node.log()), "a verdict")
    print(f"\n{verdict[0]}")
    return verdict[0]


def connector_status(node: Node) -> str:
    [worker] = node.cli_json("workers")["workers"]
    return str(worker["kv_connector"])


def is_routable(node: Node) -> bool:
    rows = node.cli_json("instances")
    return any(row["kind"] == "worker" and row["routable"] == "yes" for row in rows)


def count_restored_tokens(worker: Worker) -> float:
    """Sends a prompt twice, and checks both answers against the engine's own."""
    prompt = random_prompt(0, PREFIX_TOKENS + 9)
    expected = logprobs(worker.engine.complete(prompt, **FORCED_OUTPUT))
    before = prompt_tokens(worker.engine, "external_kv_transfer")

    for _ in range(2):
        worker.clear_engine_cache()
        actual = logprobs(worker.node.complete(prompt, **FORCED_OUTPUT))
        assert actual == pytest.approx(expected, abs=TinyLlama.logprob_tolerance)
    return prompt_tokens(worker.engine, "external_kv_transfer") - before


def start_node(cluster: Cluster, engine: Engine, *flags: object) -> Node:
    socket = engine.log_file.with_name("kv.sock")
    return cluster.up(*engine.node_flags, "--kv-connector-socket", socket, *flags)


@pytest.fixture(scope="module")
def engine(release: str) -> Iterator[Engine]:
    with Cluster() as cluster:
        module = "unqualified_connector"
        flags = connector_flags(cluster.dir / "kv.sock", kv_connector_module_path=module)
        # In so small a pool, loads get pages that earlier requests of the check have used.
        flags += ["--max-model-len", "320", "--num-gpu-blocks-override", "20"]
        env = {"VLLM_SERVER_DEV_MODE": "1", "FAULT_FILE": str(cluster.dir / "fault")}
        yield cluster.start(TinyLlama.on_release(release), *flags, env=env)


@pytest.mark.vllm
def test_unqualified_release_that_passes_gets_plain_saves(cluster: Cluster, engine: Engine) -> None:
    Path(engine.env["FAULT_FILE"]).write_text("")
    node = start_node(cluster, engine)

    assert "passed" in wait_for_verdict(node)
    wait_until(lambda: connector_status(node).startswith("plain-saves: "), "the status")
    assert "is not qualified" in connector_status(node)
    # The hook for resumption would refuse this request.
    params = {"starling_resume": {"num_tokens": 1000}}
    assert engine.complete([1000] * 5, kv_transfer_params=params, **FORCED_OUTPUT).text
    assert count_restored_tokens(Worker(engine, node)) == PREFIX_TOKENS


@pytest.mark.vllm
@pytest.mark.parametrize("fault", ["swapped layers", "offset of one block", "dropped copy"])
def test_faulty_connector_is_refused_and_the_worker_serves_without_it(
    cluster: Cluster, engine: Engine, fault: str
) -> None:
    Path(engine.env["FAULT_FILE"]).write_text(fault)
    node = start_node(cluster, engine)

    assert "change the logprobs" in wait_for_verdict(node)
    wait_until(lambda: "change the logprobs" in connector_status(node), "the status")
    assert node.metric(CHECKS, outcome="failed") == 1
    assert node.metric("starling_kv_connector_up") == 0
    assert count_restored_tokens(Worker(engine, node)) == 0


def test_late_connector_is_checked_and_the_check_leaves_no_trace(cluster: Cluster) -> None:
    link = cluster.dir / "late.sock"
    engine = cluster.start(SimulatedVllm, *connector_flags(link))
    node = start_node(
        cluster, engine, "--kv-disk-dir", cluster.dir / "disk", "--kv-disk-size", "64MiB"
    )
    assert "no KV connector has registered" in node.log()

    link.symlink_to(cluster.dir / "kv.sock")
    wait_until(lambda: node.metric("starling_kv_connector_up"), "the connector")
    # The second check borrows its blocks from a host cache that is in use.
    engine.restart()
    wait_until(lambda: node.metric(CHECKS, outcome="passed") == 2, "the new engine's check")
    wait_until(lambda: is_routable(node), "the worker")
    assert node.metric(node.generated_metric) == 0

    assert count_restored_tokens(Worker(engine, node)) == PREFIX_TOKENS
    for name, tier in [("stored", "host"), ("stored", "disk"), ("fetched", "host")]:
        metric = f"starling_kv_tier_{name}_blocks_total"
        wait_until(lambda m=metric, t=tier: node.metric(m, tier=t) == PREFIX_TOKENS / 32, metric)


def test_managed_script_may_add_the_connector_itself(cluster: Cluster) -> None:
    socket = cluster.dir / "kv.sock"
    command = shlex.join(map(str, [*SimulatedVllm.base_command(), *connector_flags(socket)]))
    script = cluster.dir / "serve.sh"
    script.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    script.chmod(0o700)

    flags = ["--engine", "vllm", "--model", MODEL, "--kv-connector-socket", socket]
    node = cluster.up(*flags, "--", script, env=SimulatedVllm.base_env())

    assert "passed" in wait_for_verdict(node)


# The hang takes too long for the suite that runs without vLLM.
@pytest.mark.parametrize("signal", ["SIGKILL", pytest.param("SIGSTOP", marks=pytest.mark.vllm)])
def test_managed_engine_that_crashes_or_hangs_in_the_check_serves_without_the_connector(
    cluster: Cluster, signal: str
) -> None:
    flags = ["--engine", "vllm", "--model", MODEL, "--engine-stall-timeout-secs", "1"]
    flags += ["--", *SimulatedVllm.base_command()]
    flags += connector_flags(cluster.dir / "kv.sock")
    node = cluster.up(*flags, env={**SimulatedVllm.base_env(), "SIGNAL_ON_LOAD": signal})

    assert "exited during 2 checks" in wait_for_verdict(node)
    assert node.complete(random_prompt(0, PREFIX_TOKENS), **FORCED_OUTPUT).choices
    assert node.log().count("engine process started") == 3
