"""The model client and background responses in front of vLLM, compared with vLLM's own API."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from openai import OpenAI

import starling
from harness import SERVED_NAME, Cluster, Node, Vllm, wait_until
from harness.client import API_KEY, check_sequence_numbers

pytestmark = pytest.mark.vllm

NUM_TOKENS = 64
QUESTIONS = [f"Write a long story about {count} birds." for count in range(2, 6)]


@pytest.fixture(scope="module")
def engine(module_cluster: Cluster) -> Vllm:
    return module_cluster.vllm()


@pytest.fixture(scope="module")
def front(module_cluster: Cluster, engine: Vllm) -> Node:
    gateway, _ = module_cluster.serve([engine])
    return gateway


def test_model_client_returns_the_tokens_and_logprobs_of_vllm(front: Node, engine: Vllm) -> None:
    model = starling.ModelClient(SERVED_NAME, session="s", socket=front.data_dir / "python.sock")
    prompts = [[*range(100, 170), last] for last in range(200, 204)]
    params: dict[str, Any] = {"max_tokens": 8, "temperature": 0, "logprobs": 1}

    async def generate(prompt: list[int]) -> list[Any]:
        chunks = model.generate(prompt, **params)
        return [choice async for chunk in chunks for choice in chunk["choices"]]

    async def generate_all() -> list[list[Any]]:
        return await asyncio.gather(*map(generate, prompts))

    for prompt, choices in zip(prompts, asyncio.run(generate_all()), strict=True):
        [expected] = engine.complete(prompt, return_token_ids=True, **params).choices
        choices = [choice for choice in choices if choice.get("token_ids")]
        assert [id for choice in choices for id in choice["token_ids"]] == expected["token_ids"]

        logprobs = [value for choice in choices for value in choice["logprobs"]["token_logprobs"]]
        assert logprobs == pytest.approx(expected["logprobs"]["token_logprobs"], abs=2e-3)


def test_background_responses_continue_after_their_gateway_is_killed(
    module_cluster: Cluster, front: Node, engine: Vllm
) -> None:
    lost = module_cluster.join(front, "--role", "gateway")

    def is_ready(node: Node) -> bool:
        rows = [row for row in node.cli_json("instances") if row["routable"] == "yes"]
        names = [row["endpoint"] for row in rows] + [row["kind"] for row in rows]
        return names.count("starling/actors/starling.response") == 2 and "worker" in names

    wait_until(lambda: is_ready(front) and is_ready(lost), "the gateways to see each other")
    first, second = (
        OpenAI(base_url=f"http://127.0.0.1:{node.port}/v1", api_key=API_KEY).responses
        for node in (lost, front)
    )

    def start(question: str) -> list[Any]:
        params: dict[str, Any] = {"model": SERVED_NAME, "max_output_tokens": NUM_TOKENS}
        stream = first.create(input=question, temperature=0, background=True, stream=True, **params)
        return [next(stream) for _ in range(10)]

    # They start together, so that none has finished when the gateway dies.
    with ThreadPoolExecutor(len(QUESTIONS)) as executor:
        received = list(executor.map(start, QUESTIONS))
    lost.kill()

    for question, events in zip(QUESTIONS, received, strict=True):
        last = events[-1].sequence_number
        events += second.retrieve(events[0].response.id, stream=True, starting_after=last)
        check_sequence_numbers(events)

        deltas = [event.delta for event in events if event.type == "response.output_text.delta"]
        assert "".join(deltas) == engine.chat(question, max_tokens=NUM_TOKENS).text
    assert front.metric("starling_gateway_response_takeovers_total") == len(QUESTIONS)
