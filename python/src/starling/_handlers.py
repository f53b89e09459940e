"""Decorators that turn async generator functions into endpoints and models."""

import inspect
import os
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import msgspec

from starling._types import GenerateRequest
from starling._values import ValueType
from starling._wire import StrPath

EndpointFunction = Callable[[Any], AsyncIterator[object]]
ModelFunction = Callable[[GenerateRequest], AsyncIterator[str | list[int]]]

# Without a tokenizer, the chat template renders this prefix and then the messages as JSON.
_CHAT_PREFIX = "<|im_start|>"


@dataclass(frozen=True)
class Handler:
    """An endpoint or a model, ready for `run` or `serve`."""

    name: str
    function: EndpointFunction
    decode: Callable[[bytes], object]
    max_concurrency: int
    model_options: dict[str, object] | None = None

    def __post_init__(self) -> None:
        if not inspect.isasyncgenfunction(self.function):
            raise TypeError(f"{self.name} must be an `async def` function that uses `yield`")
        if not 1 <= self.max_concurrency <= 1024:
            raise ValueError("max_concurrency must be between 1 and 1024")

    def __call__(self, request: object) -> AsyncIterator[Any]:
        """Runs the function directly, for example in a unit test."""
        return self.function(request)


def endpoint(
    name: str, *, request_type: Any = Any, max_concurrency: int = 256
) -> Callable[[EndpointFunction], Handler]:
    """Declares the endpoint `namespace/component/endpoint`. Each yielded value is a response.

    Args:
        request_type: A type such as a dataclass or a Pydantic model. Requests that do not match
            are rejected.
        max_concurrency: Further requests are rejected, and clients try another instance.
    """
    decode = ValueType(request_type).decode
    return lambda function: Handler(name, function, decode, max_concurrency)


def model(
    name: str,
    *,
    tokenizer: StrPath | None = None,
    context_length: int | None = None,
    revision: str | None = None,
    max_concurrency: int = 256,
) -> Callable[[ModelFunction], Handler]:
    """Declares a model for the OpenAI API. The function yields text or lists of token IDs.

    Args:
        tokenizer: A Hugging Face model ID, directory or GGUF file, which also supplies the chat
            template. By default, each byte is a token.
        context_length: Defaults to that of the tokenizer's model, or 32,768.
        revision: Workers with different revisions are different model versions.
        max_concurrency: Further requests queue at the router.
    """
    if context_length is not None and not 2 <= context_length <= 1 << 24:
        raise ValueError("context_length must be between 2 and 16,777,216")
    if tokenizer is not None:
        # Send an absolute path, because the node's working directory may differ.
        is_local = os.path.exists(tokenizer)
        tokenizer = os.path.abspath(tokenizer) if is_local else os.fspath(tokenizer)
    options: dict[str, object] = {
        "tokenizer": tokenizer,
        "context_length": context_length,
        "revision": revision,
    }

    def decode(payload: bytes) -> GenerateRequest:
        request = msgspec.msgpack.decode(payload, type=GenerateRequest)
        if tokenizer is None:
            request.messages = _parse_messages(request.prompt)
        return request

    return lambda function: Handler(name, function, decode, max_concurrency, options)


def _parse_messages(prompt: str) -> list[dict[str, Any]]:
    if prompt.startswith(_CHAT_PREFIX):
        # A completion prompt can start with the prefix too, and need not be a valid chat.
        with suppress(msgspec.DecodeError, RecursionError):
            chat = msgspec.json.decode(prompt[len(_CHAT_PREFIX) :], type=list[dict[str, Any]])
            if chat and all("role" in message for message in chat):
                return [{**message, "content": message.get("content") or ""} for message in chat]
    return [{"role": "user", "content": prompt}]
