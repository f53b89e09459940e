"""LangChain over Chat Completions and Responses."""

import openai
import pytest
from langchain.agents import create_agent
from langchain.agents.structured_output import ProviderStrategy
from langchain_core.exceptions import ContextOverflowError
from langchain_openai import ChatOpenAI

from scenarios import (
    ANSWER,
    CHAT,
    FORECAST,
    MESSAGES,
    OVERLONG_MESSAGES,
    QUESTION,
    TYPED,
    TYPED_TOOL_LOOP,
    Forecast,
    get_weather,
    tool_call,
)
from scripted_engine import MODEL, ScriptedEngine, Turn


@pytest.fixture(params=[{}, {"use_responses_api": True}], ids=["chat", "responses"])
def model(request: pytest.FixtureRequest) -> ChatOpenAI:
    return ChatOpenAI(model=MODEL, **request.param)


def test_chat(engine: ScriptedEngine, model: ChatOpenAI) -> None:
    with engine.script(CHAT):
        assert model.invoke(QUESTION).text == ANSWER


def test_streaming(engine: ScriptedEngine, model: ChatOpenAI) -> None:
    with engine.script(CHAT):
        assert "".join(chunk.text for chunk in model.stream(QUESTION)) == ANSWER


def test_streamed_call_is_not_shortened(engine: ScriptedEngine, model: ChatOpenAI) -> None:
    malformed = tool_call("get_weather", city="New ?").replace("?", '"York"')
    with engine.script(Turn(malformed)), pytest.raises(openai.APIError, match="tool call"):
        list(model.bind_tools([get_weather]).stream(QUESTION))


def test_typed_output(engine: ScriptedEngine, model: ChatOpenAI) -> None:
    with engine.script(TYPED):
        assert model.with_structured_output(Forecast).invoke(QUESTION) == FORECAST


def test_tool_loop_with_typed_output(engine: ScriptedEngine, model: ChatOpenAI) -> None:
    agent = create_agent(model, [get_weather], response_format=ProviderStrategy(Forecast))
    with engine.script(*TYPED_TOOL_LOOP):
        assert agent.invoke({"messages": MESSAGES})["structured_response"] == FORECAST


def test_context_overflow_is_recognized(model: ChatOpenAI) -> None:
    with pytest.raises(ContextOverflowError):
        model.invoke(OVERLONG_MESSAGES)
