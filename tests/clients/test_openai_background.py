"""Background responses through the OpenAI Python SDK, while gateways are killed and frozen."""

import asyncio
from collections.abc import Iterator
from typing import Any

import openai
import pytest
from openai import AsyncOpenAI

from harness import Cluster, Node, wait_until
from harness.client import API_KEY, check_sequence_numbers

NUM_TOKENS = 200

Gateways = tuple[Node, list[Node]]


@pytest.fixture
def gateways() -> Iterator[Gateways]:
    """A worker, slow enough that no response ends before the fault, and three gateways."""
    with Cluster() as cluster:
        flags = ["--engine", "simulated", "--served-model-name", "m", "--max-num-seqs", 128]
        faults = ["--enable-debug-commands", "--fault", "slow=3"]
        worker = cluster.up("--role", "router,worker", "--workers", 1, *flags, *faults)
        # A short interval, so that resumed streams get keep-alives on fast machines too.
        gateway = ["--role", "gateway", "--sse-keep-alive-secs", 1]
        nodes = [cluster.join(worker, *gateway) for _ in range(3)]

        def is_ready(node: Node) -> bool:
            rows = [row for row in node.cli_json("instances") if row["routable"] == "yes"]
            names = [row["endpoint"] for row in rows] + [row["kind"] for row in rows]
            return names.count("starling/actors/starling.response") == 3 and "worker" in names

        wait_until(lambda: all(map(is_ready, nodes)), "the gateways to see each other")
        yield worker, nodes
        assert not any("panicked" in node.log() for node in nodes)


def client(node: Node) -> AsyncOpenAI:
    # Building 100 requests can block the event loop for longer than the default connect timeout.
    return AsyncOpenAI(base_url=f"{node.url}/v1", api_key=API_KEY, max_retries=0, timeout=120)


def request(number: int) -> dict[str, Any]:
    fields = {"model": "m", "input": f"question {number}", "max_output_tokens": NUM_TOKENS}
    return {**fields, "extra_body": {"seed": number, "ignore_eos": True}}


@pytest.mark.parametrize(("fault", "num_streams"), [("kill", 100), ("freeze", 10)])
def test_streams_resume_on_another_gateway(
    gateways: Gateways, fault: str, num_streams: int
) -> None:
    worker, (lost, *others) = gateways
    # At a token a second, no response can end before the fault and within the test's deadline.
    worker.cli("fault", f"{worker.name}/0", "slow=150")

    async def read(number: int, events: list[Any]) -> None:
        stream = await first.responses.create(**request(number), background=True, stream=True)
        async for event in stream:
            events.append(event)

    async def resume(number: int, events: list[Any]) -> None:
        responses = survivors[number % 2].responses
        id = events[0].response.id
        last = events[-1].sequence_number
        assert events[-1].type != "response.incomplete", "the fault came too late"
        events += [e async for e in await responses.retrieve(id, stream=True, starting_after=last)]
        check_sequence_numbers(events)

        # The simulated engine's output depends only on the prompt and the seed.
        expected = await responses.create(**request(number), store=False)
        deltas = [event.delta for event in events if event.type == "response.output_text.delta"]
        stored = await responses.retrieve(id)
        assert "".join(deltas) == stored.output_text == expected.output_text
        assert (stored.status, stored.usage.output_tokens) == ("incomplete", NUM_TOKENS)

    async def main() -> None:
        streams: list[list[Any]] = [[] for _ in range(num_streams)]
        readers = [asyncio.create_task(read(*stream)) for stream in enumerate(streams)]
        while not all(events and events[-1].sequence_number >= 7 for events in streams):
            assert not any(reader.done() and reader.exception() for reader in readers)
            await asyncio.sleep(0.01)

        getattr(lost, fault)()
        worker.cli("fault", f"{worker.name}/0", "slow=3")
        for reader in readers:
            reader.cancel()
        await asyncio.wait(readers)
        await asyncio.gather(*(resume(*stream) for stream in enumerate(streams)))

    first = client(lost)
    survivors = [client(node) for node in others]
    asyncio.run(asyncio.wait_for(main(), 180))
    takeovers = [node.metric("starling_gateway_response_takeovers_total") for node in others]
    assert sum(takeovers) == num_streams
    assert num_streams < 100 or min(takeovers) > 25


def test_response_is_polled_cancelled_and_continued_through_other_gateways(
    gateways: Gateways,
) -> None:
    worker, nodes = gateways

    async def main() -> None:
        first, second, third = (client(node).responses for node in nodes)
        endless = {**request(0), "max_output_tokens": 4_000}
        response = await first.create(**endless, background=True)
        assert response.status == "queued"
        while (await second.retrieve(response.id)).status != "in_progress":
            await asyncio.sleep(0.01)
        with pytest.raises(openai.BadRequestError, match="still being generated"):
            await second.create(**request(1), previous_response_id=response.id)

        cancelled = await asyncio.gather(second.cancel(response.id), third.cancel(response.id))
        assert [each.status for each in cancelled] == ["cancelled"] * 2
        assert (await first.retrieve(response.id)).status == "cancelled"
        wait_until(lambda: worker.metric(worker.running_metric) == 0, "the worker to stop")

    asyncio.run(asyncio.wait_for(main(), 60))


def test_responses_survive_restarts_without_a_pause_between_them(gateways: Gateways) -> None:
    _, nodes = gateways

    def responses(node: Node) -> Any:
        return openai.OpenAI(base_url=f"{node.url}/v1", api_key=API_KEY).responses

    first = responses(nodes[0])
    ids = [first.create(model="m", input="hi", max_output_tokens=1).id for _ in range(50)]
    nodes.pop().terminate()
    for node in nodes:
        assert node.terminate() == 0
        node.restart()

    last = responses(nodes[-1])
    assert [last.retrieve(id).id for id in ids] == ids
