"""Routing by the events of vLLM's own `OffloadingConnector`, which `cpu_offloading.py` emulates."""

import json
from typing import Any

import pytest

from harness import Cluster
from harness.hit_prediction import (
    Request,
    check_predictions,
    mixed_requests,
    run_mixed_requests,
    send,
)
from harness.kv_connector import random_prompt
from harness.selection import full_only
from harness.tiny_models import TinyGptOss, TinyLlama, TinyVllm

pytestmark = pytest.mark.vllm


def offloading_flags(spec: str, device_blocks: int, **extra_config: Any) -> list[object]:
    extra_config |= {"spec_name": spec, "spec_module_path": "cpu_offloading"}
    config = {
        "kv_connector": "OffloadingConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"cpu_bytes_to_use": 10 << 20, **extra_config},
    }
    flags = ["--max-model-len", 1024, "--num-gpu-blocks-override", device_blocks]
    return [*flags, "--kv-transfer-config", json.dumps(config)]


@pytest.mark.parametrize(
    ("name", "model", "device_blocks", "extra_config"),
    [
        ("offloading_chunks", TinyLlama, 36, {"block_size": 96}),
        full_only(
            "offloading_self_describing", TinyGptOss, 70, {"self_describing_kv_events": True}
        ),
    ],
)
def test_host_tier_hits_are_predicted(
    cluster: Cluster,
    name: str,
    model: type[TinyVllm],
    device_blocks: int,
    extra_config: dict[str, Any],
    release: str,
    pytestconfig: pytest.Config,
) -> None:
    # The device holds little more than the longest prompt.
    flags = offloading_flags("HostSpec", device_blocks, **extra_config)
    engine = cluster.start(model.on_release(release), *flags)
    node = cluster.up(*engine.node_flags)

    outcomes = run_mixed_requests(
        node, engine, name if pytestconfig.getoption("--record") else None
    )

    # vLLM loads only whole chunks, and routers match single blocks.
    chunk_size = extra_config.get("block_size", model.block_size)
    check_predictions(outcomes, max_excess=chunk_size - model.block_size)
    assert sum(outcome.offloaded_tokens > 0 for outcome in outcomes) >= 10


def test_managed_engine_that_the_connector_refuses_gets_vllms_host_tier(
    cluster: Cluster, release: str
) -> None:
    kind = TinyLlama.on_release(release)
    flags = ["--max-model-len=1024", "--num-gpu-blocks-override=36"]
    env = kind.base_env() | {"EMULATE_OFFLOADING": "amd"}
    command = [*kind.script_command(cluster.dir), *flags]
    node = cluster.up("--kv-host-size=10MiB", "--", *command, env=env)

    # If vLLM loads a whole prompt, it counts even the last token as cached.
    size = kind.block_size
    requests = [each for each in mixed_requests(size) if len(each.prompt) % size]
    outcomes = [send(node, request, size) for request in requests]
    check_predictions(outcomes)
    assert sum(outcome.offloaded_tokens > 0 for outcome in outcomes) >= 10
    assert node.metric("starling_index_repairs_total") == 0

    status = node.cli_json("status")
    [problem] = status["problems"]
    assert (status["health"], problem["state"]) == ("healthy", "kv-fallback")
    assert "host tier of 10 MiB: the KV cache must be on a CPU or an NVIDIA" in problem["reason"]
    assert problem["reason"].removeprefix("engine-tier: ") in node.log()


def test_priority_scheduling_gets_no_host_tier(cluster: Cluster, release: str) -> None:
    kind = TinyLlama.on_release(release)
    command = [*kind.script_command(cluster.dir), "--scheduling-policy=priority"]
    env = kind.base_env() | {"EMULATE_OFFLOADING": "nvidia"}
    node = cluster.up("--kv-host-size=10MiB", "--", *command, env=env)

    assert "remove --scheduling-policy" in node.log()
    assert "vLLM's own host tier" not in node.log()


def test_shared_store_is_a_hit_for_the_other_worker(cluster: Cluster, release: str) -> None:
    store = {"type": "fs", "root_dir": str(cluster.dir / "store")}
    store_events = {"enable_kv_events": True, "locality": "REMOTE"}
    flags = offloading_flags("TieringSpec", 70, secondary_tiers=[store | store_events])
    # Engines name their blocks alike only with the same hash seed.
    kind, env = TinyLlama.on_release(release), {"PYTHONHASHSEED": "0"}
    engines = [cluster.start(kind, *flags, env=env, wait=False) for _ in range(2)]
    gateway, nodes = cluster.serve(engines)

    requests = [Request(random_prompt(seed, 650), max_tokens=200) for seed in range(2)]
    for request, node in zip(requests, nodes, strict=True):
        send(gateway, request, kind.block_size, node.pin)

    for request, node in zip(requests, reversed(nodes), strict=True):
        outcome = send(gateway, request, kind.block_size, node.pin)
        assert (outcome.offloaded_tokens, outcome.cached_tokens) == (640, 640)
