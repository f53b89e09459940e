"""Calls models through the local node and a gateway."""

from collections.abc import Mapping, Sequence
from typing import Any

from starling._client import Call, Channel
from starling._wire import StrPath


class ModelClient:
    """A client for one model. Requests and responses are dicts in the format of the HTTP API.

    Awaiting a request gives the whole response, and iterating over it gives the chunks. Inside an
    endpoint or actor, requests inherit the call's deadline, tenant, priority and trace.

    Args:
        session: Names the conversation, so that its turns keep their KV cache.
        tenant: The tenant whose limits apply, instead of the inherited one.
        timeout: Seconds allowed for a whole request.
    """

    def __init__(
        self,
        name: str,
        *,
        session: str | None = None,
        tenant: str | None = None,
        timeout: float = 600.0,
        socket: StrPath | None = None,
    ) -> None:
        self._name = name
        self._session = session
        self._channel = Channel(timeout, socket, tenant)

    def chat(self, messages: Sequence[Mapping[str, Any]], **params: Any) -> Call:
        """Takes the other fields of `/v1/chat/completions`, such as `tools` and `logprobs`."""
        return self._call("Chat", {"messages": messages, **params})

    def generate(self, token_ids: Sequence[int], **params: Any) -> Call:
        """Takes the other fields of `/v1/completions`. Each choice has its `token_ids`."""
        return self._call("Completions", {"prompt": token_ids, "return_token_ids": True, **params})

    def _call(self, api: str, fields: dict[str, Any]) -> Call:
        target: dict[str, object] = {"type": "Model", "api": api, "session": self._session}
        if bias := fields.get("logit_bias"):
            fields["logit_bias"] = {str(token): value for token, value in bias.items()}

        whole = {**fields, "model": self._name, "stream": False}
        streamed = {"stream_options": {"include_usage": True}, **whole, "stream": True}
        channel = self._channel
        return Call(lambda: channel.unary(target, whole), lambda: channel.stream(target, streamed))
