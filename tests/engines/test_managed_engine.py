"""`starling up -- COMMAND` with real engines."""

import contextlib
import os
import re
import signal
from pathlib import Path

import pytest

from harness import (
    SERVED_NAME,
    Cluster,
    Engine,
    HttpError,
    LlamaCpp,
    Node,
    Sglang,
    Vllm,
    wait_until,
)
from harness.kv_connector import random_prompt
from harness.managed import ManagedClient
from harness.paths import MODEL, NEWEST_VLLM
from harness.process import START_TIMEOUT_S, free_port
from harness.tiny_models import TinyLlama, TinyVllm

ENGINE_KEY = "engine-secret"
PROMPT = ", ".join(map(str, range(25)))


def start(cluster: Cluster, engine: type[Engine]) -> Node:
    return cluster.up("--", *engine.base_command(), "--api-key", ENGINE_KEY, env=engine.base_env())


def engine_pids(node: Node) -> list[int]:
    return [int(pid) for pid in re.findall(r"engine process started pid=(\d+)", node.log())]


def session_members(node: Node) -> list[str]:
    """Returns the live processes in the session that the harness created for the node."""
    members = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            name, _, fields = stat.read_text().rpartition(")")
            state, _, _, session, *_ = fields.split()
            if state != "Z" and int(session) == node.child.pid:
                members.append(name)
    return members


@pytest.mark.parametrize(
    "engine",
    [
        pytest.param(LlamaCpp, marks=pytest.mark.llama_cpp),
        pytest.param(Vllm, marks=pytest.mark.vllm),
        pytest.param(Sglang, marks=pytest.mark.sglang),
    ],
)
def test_one_command_serves_and_drains_on_ctrl_c(cluster: Cluster, engine: type[Engine]) -> None:
    node = start(cluster, engine)
    assert node.model == SERVED_NAME
    if engine is Vllm:
        assert "too old for the connector" in node.cli("status")
    if engine is Sglang:
        wait_until(lambda: node.metric("starling_kv_connector_up"), "the KV connector")
        assert "--incremental-streaming-output" in node.log()
        assert "repeats the whole output" not in node.log()
    assert node.complete(PROMPT, max_tokens=2).text
    if engine is not LlamaCpp:
        wait_until(lambda: node.metric("starling_index_events_total"), "KV events")

    stream = node.stream(PROMPT, max_tokens=16, ignore_eos=True)
    next(stream)
    os.killpg(node.child.pid, signal.SIGINT)
    assert stream.finish().usage["completion_tokens"] == 16
    wait_until(lambda: not session_members(node), "all processes to exit")
    assert node.child.wait() == 0
    assert "crashed" not in node.log()
    assert ENGINE_KEY not in node.log()


@pytest.mark.vllm
def test_vllm_passes_the_self_check_and_restores_a_chat_from_the_host_tier(
    cluster: Cluster, release: str
) -> None:
    kind = TinyVllm.on_release(release)
    launcher = cluster.dir / "vllm"
    launcher.write_text(
        f"#!{kind.python()}\nimport runpy\nif __name__ == '__main__':\n"
        f"    runpy.run_module('{kind.main_module()}', run_name='__main__', alter_sys=True)\n"
    )
    launcher.chmod(0o700)
    flags = ["--dtype", "float32", "--enforce-eager"]
    flags += ["--gpu-memory-utilization", 0.05, "--kv-cache-memory-bytes", 10**8]
    # The pool is so small that two other prompts evict the chat.
    flags += ["--max-model-len", 512, "--block-size", 32, "--num-gpu-blocks-override", 18]
    node = cluster.up(
        "--kv-host-size", "128MiB", "--", launcher, "serve", MODEL, *flags, env=kind.base_env()
    )
    wait_until(lambda: node.metric("starling_kv_connector_up"), "the KV connector")
    print(*re.findall("self-check.*", node.log()))

    question = f"My name is Ada. I can count: {PROMPT}. What is my name?"
    assert "Ada" in node.chat(question, max_tokens=12).text
    for seed in range(2):
        node.complete(random_prompt(seed, 300), max_tokens=1)

    restored = node.chat(question, max_tokens=12)
    assert "Ada" in restored.text
    assert restored.cached_tokens == (restored.usage["prompt_tokens"] - 1) // 32 * 32
    fetched = "starling_kv_tier_fetched_blocks_total"
    wait_until(lambda: node.metric(fetched, tier="host") * 32 == restored.cached_tokens, fetched)


@pytest.mark.llama_cpp
def test_killed_engine_restarts(cluster: Cluster) -> None:
    node = start(cluster, LlamaCpp)
    expected = node.complete("1, 2, 3,").text
    os.kill(engine_pids(node)[0], signal.SIGKILL)
    wait_until(lambda: len(engine_pids(node)) == 2, "the restart")

    def try_complete() -> str | None:
        try:
            return node.complete("1, 2, 3,").text
        except HttpError:
            return None

    assert wait_until(try_complete, "the new engine") == expected


@pytest.mark.vllm
def test_frozen_engine_core_is_replaced_while_its_streams_finish_elsewhere(
    cluster: Cluster,
) -> None:
    # Rebalancing could move the streams away before the stall timeout, and leave none to fail over.
    gateway = cluster.up("--role", "router,gateway", "--mechanisms", "rebalancing=off")
    flags = ("--role", "worker", "--engine-stall-timeout-secs", 5, "--", *Vllm.base_command())
    nodes = [cluster.join(gateway, *flags, env=Vllm.base_env(), wait=False) for _ in range(2)]
    cluster.wait_ready()

    def both_are_routed() -> bool:
        return sum(row["is_routed"] for row in gateway.cli_json("workers")["workers"]) == 2

    wait_until(both_are_routed, "both workers")

    streams = [gateway.stream(f"{i}, {PROMPT}", max_tokens=96, ignore_eos=True) for i in range(6)]
    for stream in streams:
        next(stream)
    victim = max(nodes, key=lambda node: node.metric("starling_worker_sequences_running"))
    [core] = [int(name.split()[0]) for name in session_members(victim) if "EngineCor" in name]
    os.kill(core, signal.SIGSTOP)

    assert [stream.finish().usage["completion_tokens"] for stream in streams] == [96] * 6
    assert gateway.metric("starling_gateway_failovers_total", outcome="resumed") > 0
    wait_until(lambda: len(engine_pids(victim)) == 2, "the restart", START_TIMEOUT_S)
    assert not Path(f"/proc/{core}/exe").exists()
    wait_until(both_are_routed, "the new engine", START_TIMEOUT_S)
    assert gateway.complete(PROMPT, headers=victim.pin, max_tokens=2).text


@pytest.mark.vllm
def test_gateway_takes_the_port_in_the_engines_command(cluster: Cluster) -> None:
    vllm = TinyLlama.on_release(NEWEST_VLLM)
    port = free_port()
    command = [*vllm.script_command(cluster.dir), "--host=0.0.0.0", "--port", port]

    node = cluster.up(
        "--http", f"127.0.0.1:{port}", "--", *command, env=vllm.base_env(), wait=False
    )
    node.port = port
    node.wait_ready()

    assert node.complete(PROMPT).usage["completion_tokens"] == 8
    assert "the engine's --host and --port are omitted" in node.log()


@pytest.mark.vllm
def test_vllms_port_generates_nothing_without_its_key(cluster: Cluster) -> None:
    vllm = TinyLlama.on_release(NEWEST_VLLM)
    port = free_port()
    command = [*vllm.script_command(cluster.dir), "--port", port]
    node = cluster.up("--", *command, env=vllm.base_env())
    assert node.complete(PROMPT).usage["completion_tokens"] == 8

    engine = ManagedClient(node)
    engine.port = port
    body = {"prompt": PROMPT, "max_tokens": 1}
    assert engine.send("/invocations", body).getresponse().status == 200
    assert engine.send("/invocations", body, headers={}).getresponse().status == 401
    assert engine.send("/metrics", headers={}).getresponse().status == 200
    wait_until(
        lambda: node.metric("vllm:generation_tokens_total") >= 8, "the node relays vLLM's metrics"
    )
