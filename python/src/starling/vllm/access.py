"""Makes vLLM's API key guard all of its routes.

vLLM checks the key only below a few prefixes such as `/v1`, so `/invocations` generates text for
anyone who reaches its port. A node loads this module with vLLM's `--middleware`.
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Awaitable, Callable
from typing import Any

Message = dict[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]

# Probes and Prometheus send no key.
OPEN_PATHS = frozenset({"/health", "/load", "/metrics", "/ping", "/version"})


class RequireKey:
    """An ASGI middleware that accepts the keys that vLLM itself does."""

    def __init__(self, app: App) -> None:
        self._app = app

    async def __call__(self, scope: Message, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan" or _is_open(scope) or _has_key(scope):
            await self._app(scope, receive, send)
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close"})
        else:
            headers = [(b"content-type", b"application/json")]
            await send({"type": "http.response.start", "status": 401, "headers": headers})
            await send({"type": "http.response.body", "body": b'{"error": "Unauthorized"}'})


def _is_open(scope: Message) -> bool:
    # A browser's preflight has no key, and runs no route.
    path = scope["path"].removeprefix(scope.get("root_path", ""))
    return path in OPEN_PATHS or scope.get("method") == "OPTIONS"


def _has_key(scope: Message) -> bool:
    keys = scope["app"].state.args.api_key or [os.environ.get("VLLM_API_KEY")]
    scheme, _, token = dict(scope["headers"]).get(b"authorization", b"").partition(b" ")
    matches = [hmac.compare_digest(token, key.encode()) for key in keys if key]
    return scheme.lower() == b"bearer" and any(matches)
