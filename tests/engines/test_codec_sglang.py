"""SGLang renders DeepSeek V3.2's prompts in code, and the gateway parses the output."""

from collections.abc import Iterator
from typing import Any

import pytest

from harness import Cluster, Node
from harness.client import HttpError, Stream
from harness.conversations import Generator
from harness.engines import Engine

pytestmark = pytest.mark.sglang

CHAT = "/v1/chat/completions"
Deployment = tuple[Engine, Node, list[Node]]


@pytest.fixture(scope="module")
def deployment() -> Iterator[Deployment]:
    with Cluster() as cluster:
        # The tool call parser selects the encoder.
        engine = cluster.sglang("--tool-call-parser=deepseekv32", "--reasoning-parser=deepseek-v3")
        yield engine, *cluster.serve([engine, engine])


def summarize(response: Any) -> tuple[str, str]:
    message = response["choices"][0]["message"]
    return (message.get("reasoning_content") or "").strip(), (message["content"] or "").strip()


def test_prompts_and_messages_equal_the_engines(deployment: Deployment) -> None:
    engine, gateway, _ = deployment
    fixed = {"model": engine.model, "temperature": 0, "max_tokens": 2, "return_token_ids": True}
    prompt_fields = {"messages", "tools", "reasoning_effort", "chat_template_kwargs"}

    num_compared = 0
    for seed in range(25):
        drawn = Generator(seed).request()
        request = {name: drawn[name] for name in drawn.keys() & prompt_fields} | fixed
        try:
            theirs = engine.post(CHAT, request)
        except HttpError:
            continue

        ours = gateway.post(CHAT, request)
        assert ours["prompt_token_ids"] == theirs["choices"][0]["prompt_token_ids"], request
        assert summarize(ours) == summarize(theirs), request
        num_compared += 1

    served = gateway.metric("starling_gateway_codec_requests_total", codec="engine_renderer")
    assert served == num_compared >= 15


def test_stream_resumes_inside_reasoning(deployment: Deployment) -> None:
    engine, gateway, workers = deployment
    request = {
        "model": engine.model,
        "messages": [{"role": "user", "content": "Count to fifty."}],
        "chat_template_kwargs": {"thinking": True},
        "temperature": 0,
        "max_tokens": 40,
        "ignore_eos": True,
    }
    expected, _ = summarize(engine.post(CHAT, request))
    counts = [worker.metric(worker.generated_metric) for worker in workers]

    stream = Stream(gateway.request(CHAT, request | {"stream": True}))
    for _ in range(5):
        next(stream)
    for worker, count in zip(workers, counts, strict=True):
        if worker.metric(worker.generated_metric) > count:
            worker.kill()
            break

    deltas = [choice["delta"] for choice in stream.finish().choices]
    assert "".join(it.get("reasoning_content") or "" for it in deltas).strip() == expected != ""
    assert gateway.metric("starling_gateway_failovers_total") == 1
