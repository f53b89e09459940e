"""The Anthropic Python SDK."""

import anthropic
import pytest
from anthropic import Anthropic

from scenarios import (
    AFTER_TYPED,
    ANSWER,
    CHAT,
    FORECAST,
    MESSAGES,
    REASONING,
    TOOL_LOOP,
    TYPED,
    Forecast,
    get_weather,
)
from scripted_engine import MODEL, ScriptedEngine

REQUEST = {"model": MODEL, "messages": MESSAGES, "max_tokens": 2048}


def test_chat_and_token_count(engine: ScriptedEngine) -> None:
    api = Anthropic().messages
    with engine.script(CHAT):
        message = api.create(**REQUEST)
    assert (message.content[-1].text, message.stop_reason) == (ANSWER, "end_turn")
    count = api.count_tokens(model=MODEL, messages=MESSAGES).input_tokens
    assert count == message.usage.input_tokens + (message.usage.cache_read_input_tokens or 0)


def test_stream_with_thinking_matches_the_sdk_types(engine: ScriptedEngine) -> None:
    api = Anthropic(_strict_response_validation=True).messages
    thinking = {"type": "enabled", "budget_tokens": 1024}
    with engine.script(CHAT), api.stream(**REQUEST, thinking=thinking) as stream:
        assert "".join(stream.text_stream) == ANSWER
        assert stream.get_final_message().content[0].thinking == REASONING


@pytest.mark.parametrize("stream", [False, True])
def test_tool_loop(engine: ScriptedEngine, stream: bool) -> None:
    tools = [anthropic.beta_tool(get_weather)]
    with engine.script(*TOOL_LOOP):
        runner = Anthropic().beta.messages.tool_runner(**REQUEST, tools=tools, stream=stream)
        assert runner.until_done().content[-1].text == ANSWER


def test_typed_output_and_next_turn(engine: ScriptedEngine) -> None:
    api = Anthropic().messages
    with engine.script(TYPED, AFTER_TYPED):
        message = api.parse(**REQUEST, output_format=Forecast)
        messages = [*MESSAGES, {"role": "assistant", "content": message.content}, *MESSAGES]
        api.create(**REQUEST | {"messages": messages})
    assert message.parsed_output == FORECAST


def test_errors_use_the_anthropic_envelope() -> None:
    with pytest.raises(anthropic.AuthenticationError) as error:
        Anthropic(api_key="wrong").messages.create(**REQUEST)
    assert error.value.body["type"] == "error"
    with pytest.raises(anthropic.PermissionDeniedError) as error:
        Anthropic().messages.create(**REQUEST, extra_headers={"origin": "http://evil.example"})
    assert error.value.body["type"] == "error"
