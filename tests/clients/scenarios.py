"""The conversation, tool and output type that all client tests share."""

import json

from pydantic import BaseModel

from scripted_engine import CONTEXT_LENGTH, Turn

QUESTION = "What is the weather in Köln?"
MESSAGES = [{"role": "user", "content": QUESTION}]
OVERLONG_MESSAGES = [{"role": "user", "content": "a " * CONTEXT_LENGTH}]
REASONING = "The user wants a forecast."
ANSWER = "It is 21 °C."


class Location(BaseModel):
    city: str


class Forecast(BaseModel):
    city: str
    celsius: int


def get_weather(city: str) -> str:
    """Returns the weather in a city."""
    return f"21 degrees in {city}"


def tool_call(name: str, **arguments: object) -> str:
    call = json.dumps({"name": name, "arguments": arguments}, ensure_ascii=False)
    return f"<tool_call>\n{call}\n</tool_call>"


FORECAST = Forecast(city="Köln", celsius=21)

_THINK = f"<think>{REASONING}</think>"
_CALL = tool_call("get_weather", city="Köln")
_HISTORY = (QUESTION, f"{_CALL}<|im_end|>\n<|im_start|>tool\n{get_weather('Köln')}")
_CALL_TURN = Turn(_THINK + _CALL, (QUESTION, '"name": "get_weather"'))

CHAT = Turn(_THINK + ANSWER, (QUESTION,))
TYPED = Turn(FORECAST.model_dump_json(), (QUESTION,), in_constraint="celsius")
AFTER_TYPED = Turn(ANSWER, (TYPED.output,))
TOOL_LOOP = (_CALL_TURN, Turn(ANSWER, _HISTORY))
TYPED_TOOL_LOOP = (_CALL_TURN, Turn(TYPED.output, _HISTORY, in_constraint="celsius"))
