"""Requests and errors of the public API."""

from typing import Any

import msgspec


class InvalidRequest(Exception):
    """Raised by a handler to reject a request. The caller, even over HTTP, sees the message."""


class CallError(Exception):
    """A call or a registration failed.

    `kind` is `Invalid`, `NotFound`, `Overloaded`, `Draining`, `StaleIncarnation`,
    `DeadlineExceeded`, `Unavailable` or `Internal`, or `Application` for an `ActorError`.
    """

    def __init__(self, kind: str, message: str) -> None:
        self.args = (kind, message)
        self.kind = kind
        self.message = message
        self.may_have_executed = kind in ("Application", "DeadlineExceeded", "Internal")
        """Whether sending the request again could run it twice."""

    def __str__(self) -> str:
        return f"{self.kind}: {self.message}"


class Context(msgspec.Struct, frozen=True):
    """Metadata of a call. `traceparent` and `baggage` have the format of the W3C headers."""

    request_id: str
    tenant: str
    priority: int
    traceparent: str | None
    baggage: str
    callers: tuple[tuple[str, int], ...] = ()
    """The name and turn ID of each actor that waits for the calls made here, outermost first."""


class SamplingParams(msgspec.Struct, frozen=True):
    """Validated sampling parameters, with defaults applied. `top_k=0` keeps all tokens."""

    temperature: float
    top_p: float
    top_k: int
    min_p: float
    seed: int
    repetition_penalty: float
    presence_penalty: float
    frequency_penalty: float
    logit_bias: list[tuple[int, float]]


class GenerateRequest(msgspec.Struct):
    """One choice of a chat or completion request."""

    prompt: str
    """The completion prompt, or the output of the chat template, without a leading BOS token."""
    token_ids: list[int]
    max_tokens: int
    min_tokens: int
    ignore_eos: bool
    sampling: SamplingParams
    cache_salt: str
    """Include this in the key of any cache, to keep tenants isolated."""
    messages: list[dict[str, Any]] = []
    """The chat, or a completion prompt as one user message. Empty if the model has a tokenizer."""
