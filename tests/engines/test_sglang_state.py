"""SGLang pauses, sleeps and loads new weights through its own API."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from harness import ROOT, Cluster, HttpError, Node, Sglang, wait_until
from harness.client import API_KEY, Stream
from harness.kv_connector import random_prompt
from harness.tiny_models import TinyLlama
from harness.weights import write_retrained

pytestmark = pytest.mark.sglang

PROMPT = random_prompt(0, 100)
LONG_OUTPUT = {"max_tokens": 300, "ignore_eos": True}


@dataclass
class Deployment:
    engine: Sglang
    node: Node
    directory: Path

    def post(self, path: str, **body: object) -> None:
        self.engine.request(path, body).read()

    def wait_for_phase(self, phase: str) -> None:
        wait_until(
            lambda: [row["phase"] for row in self.node.cli_json("workers")["workers"]] == [phase],
            phase,
        )

    def update_weights(self, seed: int) -> None:
        path = write_retrained(self.directory / "policy", Path(TinyLlama.checkpoint()), seed)
        self.post("/update_weights_from_disk", model_path=str(path))

    def checked_version(self) -> str:
        """Returns the model version of an answer, which must equal the engine's own."""
        completion = self.node.complete(PROMPT)
        assert completion.text == self.engine.complete(PROMPT).text
        return completion.headers["x-starling-model-version"]


@pytest.fixture(scope="module")
def deployment() -> Iterator[Deployment]:
    with Cluster() as cluster:
        site = {"PYTHONPATH": str(ROOT / "tests/engines/environments/sglang_site")}
        engine = cluster.sglang(
            *["--model-path", TinyLlama.checkpoint(), "--admin-api-key", API_KEY],
            "--enable-memory-saver",
            env=None if Sglang.custom_python else site,
        )
        yield Deployment(engine, cluster.up(*engine.node_flags), cluster.dir)


@pytest.mark.parametrize("mode", ["in_place", "retract", "abort"])
def test_stream_outlives_a_pause(deployment: Deployment, mode: str) -> None:
    expected = deployment.node.complete(PROMPT, **LONG_OUTPUT).text
    stream = deployment.node.stream(PROMPT, **LONG_OUTPUT)
    next(stream)

    deployment.post("/pause_generation", mode=mode)
    deployment.wait_for_phase("paused")
    deployment.post("/continue_generation")

    assert stream.finish().text == expected


def test_request_waits_for_a_sleeping_engine(deployment: Deployment) -> None:
    version = deployment.checked_version()
    deployment.post("/release_memory_occupation", tags=["kv_cache"])

    with ThreadPoolExecutor() as pool:
        answer = pool.submit(deployment.checked_version)
        try:
            deployment.wait_for_phase("asleep")
        finally:
            deployment.post("/resume_memory_occupation", tags=["kv_cache"])
        assert answer.result() == version


def test_each_update_of_one_path_is_a_new_version_that_ends_old_streams(
    deployment: Deployment,
) -> None:
    versions = {deployment.checked_version()}
    for seed in [1, 2]:
        stream = deployment.node.stream(PROMPT, **LONG_OUTPUT)
        next(stream)

        deployment.post("/pause_generation", mode="abort")
        deployment.update_weights(seed)
        deployment.post("/continue_generation")

        with pytest.raises(HttpError, match="retry"):
            stream.finish()
        versions.add(deployment.checked_version())
    assert len(versions) == 3


@pytest.mark.parametrize("mode", ["abort", "retract"])
def test_rollout_continues_on_new_weights(
    deployment: Deployment, cluster: Cluster, mode: str
) -> None:
    def body(prompt: list[int], length: int) -> dict[str, object]:
        params = {"temperature": 0, "max_new_tokens": length, "ignore_eos": True}
        return {"input_ids": prompt, "sampling_params": params}

    engine = deployment.engine
    node = cluster.up(*engine.node_flags, "--label", "weight-changes=continue")
    path = write_retrained(cluster.dir / mode, Path(TinyLlama.checkpoint()), len(mode))
    old = engine.post("/generate", body(PROMPT, 300))["output_ids"]
    stream = Stream(node.request("/generate", {**body(PROMPT, 300), "stream": True}))
    next(stream)

    deployment.post("/pause_generation", mode=mode)
    Deployment(engine, node, cluster.dir).wait_for_phase("paused")
    deployment.post("/update_weights_from_disk", model_path=str(path), weight_version=mode)
    deployment.post("/continue_generation")

    *_, last = stream
    _, span = last["meta_info"]["weight_versions"]
    kept = old[: span["start"]]
    new = engine.post("/generate", body(PROMPT + kept, 300 - len(kept)))["output_ids"]
    assert span["version"] == mode
    assert last["output_ids"] == kept + new != old
