"""LoRA adapters that a real engine loads and unloads while its node is running."""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness import Cluster, HttpError, Node, Sglang, Vllm, model_dir, wait_until
from harness.client import API_KEY
from harness.weights import RANK, write_adapter

PROMPT = "Once upon a time"
CACHED_TOKENS = 64


@dataclass
class Deployment:
    engine: Vllm | Sglang
    node: Node
    directory: Path

    def load(self, name: str, seed: int) -> None:
        write_adapter(self.directory / name, model_dir(), seed)
        self._call("load_lora_adapter", lora_name=name, lora_path=str(self.directory / name))
        wait_until(lambda: name in self.parents(), "the adapter to be listed")

    def unload(self, name: str) -> None:
        self._call("unload_lora_adapter", lora_name=name)
        wait_until(lambda: name not in self.parents(), "the adapter to be removed")

    def parents(self) -> dict[str, str | None]:
        return {model["id"]: model.get("parent") for model in self.node.get("/v1/models")["data"]}

    def cache_hit(self, prompt: list[int], **params: str | None) -> tuple[int, int]:
        """Returns the cached tokens that the router predicted and that the engine reported."""
        indexed = self.node.metric("starling_index_blocks")
        completion = self.node.complete(prompt, None, max_tokens=1, **params)
        if not completion.cached_tokens:
            wait_until(lambda: self.node.metric("starling_index_blocks") > indexed, "KV events")
        [(_, decision)] = self.node.cli_json("requests", completion.headers["x-request-id"])[
            "decisions"
        ]
        hit_blocks = decision["candidates"][decision["chosen"]]["hit_blocks"]
        return hit_blocks * self.engine.block_size, completion.cached_tokens

    def _call(self, endpoint: str, **body: str) -> None:
        prefix = "/v1" if self.engine.kind == "vllm" else ""
        self.engine.request(f"{prefix}/{endpoint}", body).close()


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("vllm", marks=pytest.mark.vllm),
        pytest.param("sglang", marks=pytest.mark.sglang),
    ],
)
def deployment(request: pytest.FixtureRequest) -> Iterator[Deployment]:
    with Cluster() as cluster:
        flags = ["--enable-lora", "--max-lora-rank", RANK]
        engine: Vllm | Sglang
        if request.param == "vllm":
            engine = cluster.vllm(*flags, env={"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1"})
        else:
            flags += ["--lora-backend", "torch_native", "--lora-target-modules", "q_proj", "v_proj"]
            engine = cluster.sglang(*flags, "--admin-api-key", API_KEY)
        deployment = Deployment(engine, cluster.up(*engine.node_flags), cluster.dir)
        deployment.load("law", seed=1)
        yield deployment


def test_adapter_is_listed_with_its_parent(deployment: Deployment) -> None:
    assert deployment.parents()["law"] == deployment.node.model


def test_output_equals_the_engines_own_and_differs_from_the_base(deployment: Deployment) -> None:
    engine = deployment.engine
    direct_name = "law" if engine.kind == "vllm" else f"{engine.model}:law"
    completion = deployment.node.complete(PROMPT, model="law")
    assert completion.chunks[0]["model"] == "law"
    assert completion.text == engine.complete(PROMPT, model=direct_name).text
    assert completion.text != deployment.node.complete(PROMPT).text


@pytest.mark.parametrize("salt", [None, "tenant"])
def test_repeat_is_predicted_as_cached(deployment: Deployment, salt: str | None) -> None:
    prompt = [1000] * (CACHED_TOKENS + 1)
    for model in ["law", deployment.node.model]:
        for cached in [0, CACHED_TOKENS]:
            assert deployment.cache_hit(prompt, model=model, cache_salt=salt) == (cached, cached)


def test_new_weights_under_the_same_name_and_path_share_no_blocks(deployment: Deployment) -> None:
    for seed in [2, 3]:
        deployment.load("poems", seed)
        assert deployment.cache_hit([2000] * (CACHED_TOKENS + 1), model="poems") == (0, 0)
        deployment.unload("poems")
    with pytest.raises(HttpError, match="HTTP 404"):
        deployment.node.complete(PROMPT, model="poems")
