"""The ladder of the KV connector on real vLLM: each failure costs a level, and no request."""

import json
import re
from pathlib import Path

import pytest

from harness import Cluster, Node, wait_until
from harness.kv_connector import FORCED_OUTPUT, Worker, logprobs, measure, random_prompt
from harness.tiny_models import TinyIndexed, TinyLlama, TinyVllm
from test_self_check import connector_status, wait_for_verdict
from test_vllm_matrix import start_worker

pytestmark = pytest.mark.vllm

PREFIX_TOKENS = 256
# The message of each check of `refusing_model.py`.
REFUSALS = {
    "step5": "Step5 DSA sparse summaries are only transferred by",
    "step5-amd": "Step5 sparse summaries are only transferred by",
    "deepseek-monokernel": "needs no LoRA, KV transfer or batch invariance",
    "minimax-monokernel": "no KV transfer other than",
    "dfly": "DFly supports PD disaggregation only with",
    "unlimited-ocr": "Unlimited-OCR-2 does not support KV transfer",
    "replayssm": "--use-replayssm is incompatible with KV connectors",
}


def wait_for_problem(node: Node, level: str) -> str:
    """Returns the reason that `starling status` gives for `level`."""

    def find_reason() -> str | None:
        reasons = (problem["reason"] for problem in node.cli_json("status")["problems"])
        return next((each for each in reasons if each.startswith(f"{level}: ")), None)

    return str(wait_until(find_reason, level))


def start_failing_worker(cluster: Cluster, kind: type[TinyVllm]) -> tuple[Worker, Path]:
    fault = cluster.dir / "fault"
    fault.touch()
    env = {"FAULT_FILE": str(fault)}
    return start_worker(cluster, kind, env=env, kv_connector_module_path="failing_connector"), fault


def restore(worker: Worker, seed: int, fault: tuple[Path, str] | None = None) -> float:
    """Sends a prompt twice, the second time with `fault`. Returns the blocks that were loaded."""
    prompt = random_prompt(seed, PREFIX_TOKENS + 9)
    expected = logprobs(worker.node.complete(prompt, **FORCED_OUTPUT))
    worker.clear_engine_cache()
    if fault:
        fault[0].write_text(fault[1])

    with measure(worker) as counts:
        actual = logprobs(worker.node.complete(prompt, **FORCED_OUTPUT))
    assert actual == pytest.approx(expected, abs=TinyLlama.logprob_tolerance)
    return counts["host_blocks"]


def test_engine_that_refuses_the_connector_serves_without_it(
    cluster: Cluster, release: str
) -> None:
    kind = TinyLlama.on_release(release)
    overrides = json.dumps({"architectures": ["RefusingLlama"]})
    command = [*kind.script_command(cluster.dir), "--hf-overrides", overrides]
    node = cluster.up("--", *command, env=kind.base_env())

    assert node.complete(random_prompt(0, 20), **FORCED_OUTPUT).choices
    assert "failed to start with the connector" in wait_for_problem(node, "no-connector")
    assert node.log().count("engine process started") == 2

    refusals = dict(re.findall(r"(\S+) refuses: (.*)", node.log()))
    for name, message in REFUSALS.items():
        assert message in refusals[name]


def test_errors_in_hooks_step_down_while_requests_wait_for_loads(
    cluster: Cluster, release: str
) -> None:
    worker, fault = start_failing_worker(cluster, TinyLlama.on_release(release))
    wait_until(lambda: connector_status(worker.node) == "write-back", "the top level")

    restore(worker, 0, (fault, "before a load"))
    assert "raised KeyError" in wait_for_problem(worker.node, "plain-saves")
    assert restore(worker, 1) == PREFIX_TOKENS / TinyLlama.block_size

    restore(worker, 2, (fault, "during a load"))
    wait_until(lambda: "raised KeyError" in wait_for_problem(worker.node, "no-connector"), "why")
    assert restore(worker, 3) == 0
    assert worker.engine.is_running()


def test_error_in_a_workers_hook_ends_all_copies(cluster: Cluster, release: str) -> None:
    worker, fault = start_failing_worker(cluster, TinyLlama.on_release(release))

    restore(worker, 0, (fault, "GPU event"))
    wait_until(lambda: "a hook" in wait_for_problem(worker.node, "no-connector"), "the reason")
    assert restore(worker, 1) == 0


@pytest.mark.parametrize(
    ("env", "level"), [({}, "no-connector"), ({"EMULATE_OFFLOADING": "nvidia"}, "engine-tier")]
)
def test_old_release_serves_lower_on_the_ladder(
    cluster: Cluster, env: dict[str, str], level: str
) -> None:
    """Without a release, the environment's own vLLM runs."""
    flags = [
        "--kv-connector=on",
        "--kv-host-size=10MiB",
        "--",
        *TinyLlama.script_command(cluster.dir),
    ]
    node = cluster.up(*flags, env=TinyLlama.base_env() | env)

    assert node.complete(random_prompt(0, 100), **FORCED_OUTPUT).choices
    assert "too old for the connector" in wait_for_problem(node, level)


def test_self_check_finds_wrong_pages_of_an_indexer(cluster: Cluster, release: str) -> None:
    worker, fault = start_failing_worker(cluster, TinyIndexed.on_release(release))
    assert "passed" in wait_for_verdict(worker.node)
    assert restore(worker, 0) == PREFIX_TOKENS / TinyIndexed.block_size

    fault.write_text("wrong indexer")
    worker.node.restart()
    reason = wait_for_problem(worker.node, "no-connector")
    # Only the long prompt shows the fault.
    assert "sparse-attention indexer" in reason
    assert "change the logprobs" in reason
