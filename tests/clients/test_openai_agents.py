"""The OpenAI Agents SDK, which uses the Responses API."""

from collections.abc import AsyncIterator

import pytest
from agents import Agent, Runner, function_tool

from scenarios import (
    ANSWER,
    CHAT,
    FORECAST,
    QUESTION,
    TOOL_LOOP,
    TYPED_TOOL_LOOP,
    Forecast,
    get_weather,
    tool_call,
)
from scripted_engine import MODEL, ScriptedEngine, Turn

AGENT = Agent(name="forecaster", instructions="Be brief.", model=MODEL)
TOOL_AGENT = AGENT.clone(tools=[function_tool(get_weather)])

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module", autouse=True)
async def shared_event_loop() -> AsyncIterator[None]:
    """Keeps one event loop open, because the SDK's connection pool is global."""
    yield


async def test_chat(engine: ScriptedEngine) -> None:
    with engine.script(CHAT):
        assert (await Runner.run(AGENT, QUESTION)).final_output == ANSWER


async def test_streaming_tool_loop(engine: ScriptedEngine) -> None:
    text = ""
    with engine.script(*TOOL_LOOP):
        async for event in Runner.run_streamed(TOOL_AGENT, QUESTION).stream_events():
            if event.type == "raw_response_event" and event.data.type.endswith("output_text.delta"):
                text += event.data.delta
    assert text == ANSWER


async def test_tool_loop_with_typed_output(engine: ScriptedEngine) -> None:
    with engine.script(*TYPED_TOOL_LOOP):
        result = await Runner.run(TOOL_AGENT.clone(output_type=Forecast), QUESTION)
    assert result.final_output == FORECAST


async def test_handoff(engine: ScriptedEngine) -> None:
    triage = Agent(name="triage", model=MODEL, handoffs=[AGENT])
    with engine.script(Turn(tool_call("transfer_to_forecaster")), CHAT):
        assert (await Runner.run(triage, QUESTION)).last_agent is AGENT
