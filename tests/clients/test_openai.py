"""The OpenAI Python SDK: Chat Completions and Responses."""

from typing import Any

import openai
import pytest
from openai import OpenAI

from scenarios import (
    AFTER_TYPED,
    ANSWER,
    CHAT,
    FORECAST,
    MESSAGES,
    QUESTION,
    REASONING,
    TOOL_LOOP,
    TYPED,
    Forecast,
    Location,
    get_weather,
)
from scripted_engine import MODEL, ScriptedEngine

TOOLS = [openai.pydantic_function_tool(Location, name="get_weather")]


def parse(api: Any, stream: bool, **request: Any) -> Any:
    """Returns the parsed response, which the SDK accumulates if `stream` is set."""
    if not stream:
        return api.parse(model=MODEL, **request)
    with api.stream(model=MODEL, **request) as events:
        return events.get_final_response() if "input" in request else events.get_final_completion()


def test_chat(engine: ScriptedEngine) -> None:
    with engine.script(CHAT):
        completion = OpenAI().chat.completions.create(model=MODEL, messages=MESSAGES)
    assert completion.choices[0].message.content == ANSWER
    assert completion.choices[0].message.reasoning_content == REASONING
    reasoning_tokens = completion.usage.completion_tokens_details.reasoning_tokens
    assert reasoning_tokens == len(f"<think>{REASONING}</think>")


def test_chat_streaming(engine: ScriptedEngine) -> None:
    with engine.script(CHAT):
        chunks = OpenAI().chat.completions.create(model=MODEL, messages=MESSAGES, stream=True)
        assert "".join(chunk.choices[0].delta.content or "" for chunk in chunks) == ANSWER


@pytest.mark.parametrize("stream", [False, True])
def test_chat_tool_loop(engine: ScriptedEngine, stream: bool) -> None:
    api = OpenAI().chat.completions
    with engine.script(*TOOL_LOOP):
        (choice,) = parse(api, stream, messages=MESSAGES, tools=TOOLS).choices
        assert choice.finish_reason == "tool_calls"
        (call,) = choice.message.tool_calls
        weather = get_weather(call.function.parsed_arguments.city)
        result = {"role": "tool", "tool_call_id": call.id, "content": weather}
        final = parse(api, stream, messages=[*MESSAGES, choice.message, result], tools=TOOLS)
    assert final.choices[0].message.content == ANSWER


def test_chat_typed_output_and_next_turn(engine: ScriptedEngine) -> None:
    api = OpenAI().chat.completions
    with engine.script(TYPED, AFTER_TYPED):
        (choice,) = api.parse(model=MODEL, messages=MESSAGES, response_format=Forecast).choices
        api.create(model=MODEL, messages=[*MESSAGES, choice.message, *MESSAGES])
    assert choice.message.parsed == FORECAST


def test_responses(engine: ScriptedEngine) -> None:
    api = OpenAI().responses
    with engine.script(CHAT):
        response = api.create(model=MODEL, input=QUESTION)
    assert response.output_text == ANSWER
    assert api.retrieve(response.id).output == response.output
    api.delete(response.id)
    with pytest.raises(openai.NotFoundError):
        api.retrieve(response.id)


def test_responses_stream_matches_the_sdk_types(engine: ScriptedEngine) -> None:
    api = OpenAI(_strict_response_validation=True).responses
    with engine.script(CHAT):
        events = list(api.create(model=MODEL, input=QUESTION, stream=True))
    deltas = [event.delta for event in events if event.type == "response.output_text.delta"]
    assert "".join(deltas) == events[-1].response.output_text == ANSWER


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("store", [False, True])
def test_responses_tool_loop(engine: ScriptedEngine, stream: bool, store: bool) -> None:
    api = OpenAI().responses
    with engine.script(*TOOL_LOOP):
        first = parse(api, stream, input=QUESTION, tools=TOOLS, store=store)
        call = first.output[-1]
        weather = get_weather(call.parsed_arguments.city)
        result = {"type": "function_call_output", "call_id": call.call_id, "output": weather}
        if store:
            final = parse(api, stream, input=[result], previous_response_id=first.id, tools=TOOLS)
        else:
            final = parse(api, stream, input=[*MESSAGES, *first.output, result], tools=TOOLS)
    assert final.output_text == ANSWER


def test_responses_typed_output_and_next_turn(engine: ScriptedEngine) -> None:
    api = OpenAI().responses
    with engine.script(TYPED, AFTER_TYPED):
        response = api.parse(model=MODEL, input=QUESTION, text_format=Forecast)
        api.create(model=MODEL, input=[*MESSAGES, *response.output, *MESSAGES])
    assert response.output_parsed == FORECAST


def test_errors_have_their_sdk_types() -> None:
    with pytest.raises(openai.AuthenticationError):
        OpenAI(api_key="wrong").models.list()
    with pytest.raises(openai.NotFoundError):
        OpenAI().chat.completions.create(model="missing", messages=MESSAGES)
    with pytest.raises(openai.BadRequestError) as error:
        OpenAI().chat.completions.create(model=MODEL, messages=MESSAGES, temperature=9)
    assert error.value.param == "temperature"
