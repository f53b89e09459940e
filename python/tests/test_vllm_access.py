"""The middleware that makes vLLM's API key guard all of its routes."""

import asyncio
from types import SimpleNamespace

import pytest

from starling.vllm.access import Message, Receive, RequireKey, Send


def get_status(path: str, authorization: str, flag_keys: list[str] | None = None) -> int:
    sent: list[Message] = []

    async def send(message: Message) -> None:
        sent.append(message)

    async def receive() -> Message:
        return {}

    async def route(scope: Message, receive: Receive, send: Send) -> None:
        await send({"status": 200})

    scope = {
        "type": "http",
        "method": "POST",
        "path": path,
        "headers": [(b"authorization", authorization.encode())],
        "app": SimpleNamespace(state=SimpleNamespace(args=SimpleNamespace(api_key=flag_keys))),
    }
    asyncio.run(RequireKey(route)(scope, receive, send))
    return int(sent[0]["status"])


def test_only_probes_and_metrics_need_no_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_API_KEY", "secret")
    for path in ("/invocations", "/collective_rpc", "/tokenize", "/metrics/../invocations"):
        statuses = [get_status(path, it) for it in ("", "Bearer ", "Bearer x", "Bearer secret")]
        assert statuses == [401, 401, 401, 200], path
    assert [get_status(path, "") for path in ("/health", "/metrics")] == [200, 200]


def test_keys_in_the_command_replace_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VLLM_API_KEY", "c")
    statuses = [get_status("/invocations", f"Bearer {key}", ["a", "b"]) for key in "abc"]
    assert statuses == [200, 200, 401]
