"""Weight updates and on-demand adapters with images and with recurrent state.

The oracle is an engine that starts from the new checkpoint, so it has never reloaded anything.
"""

from pathlib import Path
from typing import Any

import pytest

from harness import SERVED_NAME, Cluster
from harness.capabilities import NODE_ENV, character_bias, parse_answers, random_text
from harness.client import Completion
from harness.kv_connector import Deployment, measure
from harness.tiny_models import TinyNemotronH, TinyVllm
from harness.vision import TinyQwen2Vl, image_part, random_png
from harness.weights import RANK, write_adapter, write_retrained

pytestmark = pytest.mark.vllm

ADAPTER = "law"
ENGINE_ENV = {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1", "VLLM_RELOAD_MODE": "layerwise"}
TEXT = {"type": "text", "text": random_text(0, 400)}


def start_oracle(cluster: Cluster, kind: type[TinyVllm], *flags: object) -> Any:
    retrained = write_retrained(cluster.dir / "retrained", Path(kind.checkpoint()), seed=1)
    oracle_kind = type("Oracle", (kind,), {"checkpoint": staticmethod(lambda: str(retrained))})
    return cluster.start(oracle_kind, *flags, wait=False)


def is_same(first: Completion, second: Completion) -> bool:
    actual, expected = parse_answers(first)[0], parse_answers(second)[0]
    return actual == expected and actual.logprobs == pytest.approx(expected.logprobs, abs=1e-3)


def check_update(deployment: Deployment, oracle: Any, models: list[str], content: object) -> None:
    """Fills every cache with blocks of the old weights, and expects none to be used afterwards."""
    gateway = deployment.gateway
    body: dict[str, Any] = {
        "messages": [{"role": "user", "content": content}],
        "logprobs": True,
        "top_logprobs": 1,
        "logit_bias": character_bias(),
    }
    oracle.wait_ready()
    expected = {model: oracle.chat("", model=model, **body) for model in models}

    def find_matches(model: str, pin: dict[str, str]) -> list[str]:
        completion = gateway.chat("", pin, model=model, **body)
        return [name for name in models if is_same(completion, expected[name])]

    cases = [(worker, model) for worker in deployment.workers for model in models]
    for worker, model in cases:
        assert find_matches(model, worker.node.pin) == []
        worker.wait_idle()

    gateway.cli("weights", "update", SERVED_NAME, oracle.checkpoint())

    for worker, model in cases:
        assert find_matches(model, worker.node.pin) == [model]
        worker.wait_idle()

        worker.clear_engine_cache()
        with measure(worker) as counts:
            assert find_matches(model, worker.node.pin) == [model]
        assert counts["loaded_tokens"] > 0


def test_image_gets_the_new_weights_and_its_adapter(cluster: Cluster, release: str) -> None:
    kind = TinyQwen2Vl.on_release(release)
    adapter = cluster.dir / "adapter"
    write_adapter(adapter, Path(kind.checkpoint()), seed=0)

    flags = ["--enable-lora", "--max-lora-rank", RANK]
    oracle = start_oracle(cluster, kind, *flags, "--lora-modules", f"{ADAPTER}={adapter}")
    deployment = Deployment(cluster, kind, *flags, node_env=NODE_ENV, engine_env=ENGINE_ENV)
    deployment.gateway.cli("adapters", "add", ADAPTER, adapter, "--model", SERVED_NAME)

    check_update(deployment, oracle, [SERVED_NAME, ADAPTER], [image_part(random_png(0)), TEXT])


def test_recurrent_state_of_the_old_weights_is_not_restored(cluster: Cluster, release: str) -> None:
    kind = TinyNemotronH.on_release(release)
    oracle = start_oracle(cluster, kind)
    deployment = Deployment(cluster, kind, node_env=NODE_ENV, engine_env=ENGINE_ENV)

    check_update(deployment, oracle, [SERVED_NAME], TEXT["text"])
