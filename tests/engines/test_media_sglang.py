"""Conversations with images on the token path, compared with SGLang's own chat API."""

import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Any

import pytest

from harness import Cluster, Completion, Node, Sglang, Stream, wait_until
from harness.hit_prediction import predicted_blocks
from harness.vision import TinyQwen2Vl, image_part, random_png

pytestmark = pytest.mark.sglang

RECEIPT = {"x-starling-receipt": "1"}
# The output is single letters, which would merge if SGLang tokenized a resumed prompt again.
LETTER_BIAS = dict.fromkeys(range(81, 107), 30)


class VisionSglang(Sglang):
    @classmethod
    def node_model(cls) -> str:
        return TinyQwen2Vl.checkpoint()

    @classmethod
    def base_command(cls) -> list[str]:
        return [*super().base_command(), "--model-path", cls.node_model(), "--sleep-on-idle"]

    def event_flags(self) -> list[str]:
        return self._zmq_flags(format="dynamo")


@dataclass
class Deployment:
    gateway: Node
    nodes: list[Node]
    engines: list[VisionSglang]

    def cache_prompt(self, node: Node, body: dict[str, Any]) -> Completion:
        """Caches only the prompt, and waits for its KV events, which a response can overtake."""

        def send() -> Completion:
            return self.gateway.chat("", node.pin | RECEIPT, **body | {"max_tokens": 1})

        first = send()
        wait_until(lambda: predicted_blocks(send())[0], "the router to index the prompt")
        return first

    def verify(self, body: dict[str, Any], actual: Completion) -> None:
        expected = self.engines[0].chat("", **body, cache_salt=uuid.uuid4().hex)
        assert actual.text == expected.text
        for name in ["prompt_tokens", "completion_tokens"]:
            assert actual.usage[name] == expected.usage[name], name

        fallbacks = "starling_gateway_fallbacks_total"
        assert self.gateway.metric(fallbacks, kind="media_pass_through") == 0


@pytest.fixture(scope="module")
def deployment() -> Iterator[Deployment]:
    with Cluster() as cluster:
        engines = [cluster.start(VisionSglang, wait=False) for _ in range(2)]
        cluster.wait_ready()
        yield Deployment(*cluster.serve(engines), engines)


def chat_body(topic: str, image_seed: int) -> dict[str, Any]:
    """Returns a chat with two images. The seed selects the second, whose size is fixed."""
    task = {"type": "text", "text": f"{topic} " * 100}
    question = {"type": "text", "text": "What has changed? " * 10}
    messages = [
        {"role": "user", "content": [task, image_part(random_png(0, width=196, height=336))]},
        {"role": "assistant", "content": "Stripes."},
        {"role": "user", "content": [image_part(random_png(image_seed)), question]},
    ]
    return {"messages": messages, "max_tokens": 32, "logit_bias": LETTER_BIAS}


def test_output_equals_that_of_the_chat_api(deployment: Deployment) -> None:
    body = chat_body("red", 1)
    deployment.verify(body, deployment.gateway.chat("", **body))


def test_placeholder_in_the_text_is_not_taken_for_an_image(deployment: Deployment) -> None:
    response = deployment.gateway.chat("", **chat_body("<|image_pad|>", 1))
    deployment.verify(chat_body("<\u2060|image_pad|>", 1), response)


def test_next_turn_is_routed_to_the_cached_images(deployment: Deployment) -> None:
    gateway = deployment.gateway
    for node, topic in zip(deployment.nodes, ["green", "blue"], strict=True):
        body = chat_body(topic, 1)
        first = deployment.cache_prompt(node, body)
        body["messages"] += [
            {"role": "assistant", "content": "The colors."},
            {"role": "user", "content": "How?"},
        ]
        second = gateway.chat("", RECEIPT, **body)

        deployment.verify(body, second)
        num_blocks = first.usage["prompt_tokens"] // Sglang.block_size
        assert second.cached_tokens == num_blocks * Sglang.block_size
        assert predicted_blocks(second) == (num_blocks, 0)


def test_another_image_reuses_only_the_blocks_before_it(deployment: Deployment) -> None:
    headers = deployment.nodes[0].pin | RECEIPT
    body = chat_body("cat", 2)
    first = deployment.gateway.chat("", headers, **chat_body("cat", 1))
    second = deployment.gateway.chat("", headers, **body)

    deployment.verify(body, second)
    assert first.text != second.text

    direct = deployment.engines[1].chat("", **body, return_prompt_token_ids=True)
    prompt = direct.choices[0]["prompt_token_ids"]
    image_start = len(prompt) - prompt[::-1].index(TinyQwen2Vl.config["vision_start_token_id"])
    num_blocks = image_start // Sglang.block_size
    assert second.cached_tokens == num_blocks * Sglang.block_size
    assert predicted_blocks(second) == (num_blocks, 0)


def test_stream_fails_over_in_mid_answer(deployment: Deployment) -> None:
    def busy_nodes() -> list[Node]:
        return [node for node in deployment.nodes if node.metric(node.running_metric)]

    # The gauge lags, so it can still count an earlier test's request.
    wait_until(lambda: not busy_nodes())

    gateway = deployment.gateway
    body = chat_body("dog", 1) | {"max_tokens": 600, "temperature": 0}
    options = {"model": gateway.model, "stream": True, "stream_options": {"include_usage": True}}
    stream = Stream(gateway.request("/v1/chat/completions", body | options))
    assert len(list(islice(stream, 10))) == 10

    [busy] = wait_until(busy_nodes)
    busy.kill()
    completion = stream.finish()
    busy.restart()

    deployment.verify(body, completion)
    assert gateway.metric("starling_gateway_failovers_total") == 1
