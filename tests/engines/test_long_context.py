"""A chat of a million tokens, with vLLM's frontend and scheduler. The output is scripted."""

from collections.abc import Iterator

import pytest

from harness import Cluster
from harness.client import Stream
from harness.model_families import DeepSeekV4

pytestmark = pytest.mark.vllm


class LongContext(DeepSeekV4):
    max_model_len = 1 << 20


@pytest.fixture(scope="module")
def family() -> Iterator[LongContext]:
    with Cluster() as cluster:
        yield LongContext(cluster, "--kv-cache-memory-bytes", 1 << 30)


@pytest.mark.parametrize("processing", ["auto", "gateway", "engine"])
def test_prompt_of_a_million_tokens_is_served(
    cluster: Cluster, family: LongContext, processing: str
) -> None:
    engine = family.engine
    events = ["--kv-events-endpoint", f"tcp://127.0.0.1:{engine.events_port}"]
    node = cluster.up("--engine-url", engine.url, "--processing", processing, *events)
    roles = ["user", "assistant"] * 1000 + ["user"]
    # The word's ID has five digits, so the IDs take 6 MB as JSON.
    messages = [{"role": role, "content": " zoo" * 500} for role in roles]
    request = {"model": node.model, "messages": messages, "max_tokens": 2}
    streamed = request | {"stream": True, "stream_options": {"include_usage": True}}

    responses = [
        node.post("/v1/chat/completions", request),
        Stream(node.request("/v1/chat/completions", streamed)).finish().chunks[-1],
    ]

    for response in responses:
        assert response["usage"]["prompt_tokens"] > 1_000_000
        assert response["usage"]["completion_tokens"] == 2


@pytest.mark.parametrize(
    ("route", "field", "limit"),
    [
        ("/inference/v1/generate", "token_ids", "max_tokens"),
        ("/generate", "input_ids", "max_new_tokens"),
    ],
)
def test_token_route_serves_a_million_tokens(
    cluster: Cluster, family: LongContext, route: str, field: str, limit: str
) -> None:
    node = cluster.up("--engine-url", family.engine.url)
    prompt = list(range(10_000, 20_000)) * 100

    response = node.post(route, {field: prompt, "sampling_params": {limit: 2, "ignore_eos": True}})

    usage = response.get("usage") or response["meta_info"]
    assert (usage["prompt_tokens"], usage["completion_tokens"]) == (len(prompt), 2)
