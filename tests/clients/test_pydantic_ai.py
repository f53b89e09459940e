"""Pydantic AI over Responses, Chat Completions and Anthropic Messages."""

import pytest
from pydantic_ai import Agent, NativeOutput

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


@pytest.fixture(params=["openai", "openai-chat", "anthropic"])
def model(request: pytest.FixtureRequest) -> str:
    return f"{request.param}:{MODEL}"


def test_chat(engine: ScriptedEngine, model: str) -> None:
    with engine.script(CHAT):
        assert Agent(model).run_sync(QUESTION).output == ANSWER


def test_streaming(engine: ScriptedEngine, model: str) -> None:
    with engine.script(CHAT):
        assert "".join(Agent(model).run_stream_sync(QUESTION).stream_text(delta=True)) == ANSWER


def test_tool_loop(engine: ScriptedEngine, model: str) -> None:
    with engine.script(*TOOL_LOOP):
        assert Agent(model, tools=[get_weather]).run_sync(QUESTION).output == ANSWER


def test_typed_output_through_a_forced_call(engine: ScriptedEngine, model: str) -> None:
    call = tool_call("final_result", **FORECAST.model_dump())
    with engine.script(Turn(call, in_constraint="celsius")):
        assert Agent(model, output_type=Forecast).run_sync(QUESTION).output == FORECAST


def test_tool_loop_with_native_typed_output(engine: ScriptedEngine) -> None:
    agent = Agent(f"openai:{MODEL}", tools=[get_weather], output_type=NativeOutput(Forecast))
    with engine.script(*TYPED_TOOL_LOOP):
        assert agent.run_sync(QUESTION).output == FORECAST
