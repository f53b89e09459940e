"""LiteLLM with its OpenAI and vLLM providers."""

import json
from functools import partial

import litellm
import pytest

from harness import Node
from harness.client import API_KEY
from scenarios import (
    ANSWER,
    CHAT,
    FORECAST,
    MESSAGES,
    OVERLONG_MESSAGES,
    REASONING,
    TOOL_LOOP,
    TYPED,
    Forecast,
    Location,
    get_weather,
)
from scripted_engine import MODEL, ScriptedEngine


@pytest.fixture(params=["openai", "hosted_vllm"])
def complete(request: pytest.FixtureRequest, node: Node) -> partial:
    model = f"{request.param}/{MODEL}"
    return partial(litellm.completion, model, api_base=f"{node.url}/v1", api_key=API_KEY)


def test_chat(engine: ScriptedEngine, complete: partial) -> None:
    with engine.script(CHAT):
        message = complete(MESSAGES).choices[0].message
    assert (message.reasoning_content, message.content) == (REASONING, ANSWER)


def test_streaming(engine: ScriptedEngine, complete: partial) -> None:
    with engine.script(CHAT):
        chunks = complete(MESSAGES, stream=True)
        assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == ANSWER


def test_tool_loop(engine: ScriptedEngine, complete: partial) -> None:
    function = {"name": "get_weather", "parameters": Location.model_json_schema()}
    tools = [{"type": "function", "function": function}]
    with engine.script(*TOOL_LOOP):
        message = complete(MESSAGES, tools=tools).choices[0].message
        (call,) = message.tool_calls
        weather = get_weather(**json.loads(call.function.arguments))
        result = {"role": "tool", "tool_call_id": call.id, "content": weather}
        final = complete([*MESSAGES, message, result], tools=tools)
    assert final.choices[0].message.content == ANSWER


def test_typed_output(engine: ScriptedEngine, complete: partial) -> None:
    with engine.script(TYPED):
        message = complete(MESSAGES, response_format=Forecast).choices[0].message
    assert Forecast.model_validate_json(message.content) == FORECAST


def test_context_overflow_is_recognized(complete: partial) -> None:
    with pytest.raises(litellm.ContextWindowExceededError):
        complete(OVERLONG_MESSAGES)


def test_max_tokens_beyond_the_context_is_lowered(complete: partial) -> None:
    response = complete([{"role": "user", "content": "a " * 60_000}], max_tokens=20_000)
    assert response.choices[0].finish_reason == "stop"
