"""Streams with a grammar or penalties continue on another vLLM server."""

import contextlib
import json
import random
import re
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from harness import Client, Cluster, Completion, Engine, HttpError, Node, wait_until
from harness.kv_connector import connector_flags, random_prompt
from harness.selection import full_only
from harness.tiny_models import TinyLlama
from test_structured_outputs import (
    END_THINK_ID,
    EOS_ID,
    THINK_ID,
    YES_ID,
    reasoning_model,
    response_format,
    tools,
)

pytestmark = pytest.mark.vllm

# Each digit is a token, so every answer has more than `MIN_TOKENS`.
PATTERN = "^[0-9]{12}$"
MIN_TOKENS = 40
SCHEMA = {
    "type": "object",
    "properties": {name: {"type": "string", "pattern": PATTERN} for name in "abc"},
    "required": list("abc"),
    "additionalProperties": False,
}
# Only the penalties keep the model from repeating one of these tokens.
PENALTIES = {
    "logit_bias": dict.fromkeys(range(5000, 5008), 50),
    "frequency_penalty": 1.5,
    "presence_penalty": 1,
    "max_tokens": MIN_TOKENS + 8,
}
ENGINE_FLAGS = ["--max-num-seqs", 64, "--structured-outputs-config"]
ENGINE_FLAGS += [json.dumps({"backend": "xgrammar", "disable_any_whitespace": True})]


def generate(engine: Engine, prompt: list[int], earlier: list[int], **params: Any) -> list[int]:
    """Continues `earlier` as a node does, and returns the whole output."""
    for limit in params.keys() & {"max_tokens", "min_tokens"}:
        params[limit] = max(params[limit] - len(earlier), 0)
    if earlier:
        params["kv_transfer_params"] = {"starling_resume": {"num_tokens": len(earlier)}}

    completion = engine.complete(prompt + earlier, return_token_ids=True, stream=True, **params)
    tokens = [token for choice in completion.choices for token in choice["token_ids"]]
    assert completion.usage["completion_tokens"] == len(tokens)
    return earlier + tokens


@pytest.fixture(scope="class")
def engine(release: str) -> Iterator[Engine]:
    """Its connector has no session with a node, which resuming must not need."""
    kind = TinyLlama.on_release(release)
    with Cluster() as cluster:
        flags = ["--tokenizer", reasoning_model(cluster), "--reasoning-parser", "qwen3"]
        yield cluster.start(kind, *connector_flags(cluster.dir / "kv.sock"), *ENGINE_FLAGS, *flags)


class TestConnector:
    @pytest.mark.parametrize(
        "params",
        [
            {"structured_outputs": {"json": SCHEMA}, "max_tokens": 100},
            PENALTIES,
            {"logit_bias": {EOS_ID: 100}, "min_tokens": 20, "max_tokens": 30},
        ],
        ids=["schema", "penalties", "min_tokens"],
    )
    def test_output_is_unchanged(self, engine: Engine, params: dict[str, Any]) -> None:
        # A step of an uncached prefill ends within the earlier output, and so does a cache hit.
        prompt = [*random_prompt(1, 500), END_THINK_ID]
        expected = generate(engine, prompt, [], **params)

        for position in [1, 15, len(expected) - 1]:
            for salt in [None, uuid.uuid4().hex]:
                output = generate(engine, prompt, expected[:position], cache_salt=salt, **params)
                assert output == expected, position

    @pytest.mark.parametrize("position", [1, 2, 3, 10])
    def test_grammar_begins_after_earlier_reasoning(self, engine: Engine, position: int) -> None:
        reasoning = [YES_ID, YES_ID, END_THINK_ID]
        params = {"structured_outputs": {"regex": "a[0-9]{12}"}, "max_tokens": 30}
        expected = reasoning + generate(engine, [THINK_ID, *reasoning], [], **params)

        bias = {reasoning[position]: 100} if position < len(reasoning) else None
        output = generate(engine, [THINK_ID], expected[:position], logit_bias=bias, **params)
        assert output == ([YES_ID] * 30 if position == 1 else expected)

    def test_invalid_output_fails_only_its_request(self, engine: Engine) -> None:
        with pytest.raises(HttpError):
            generate(engine, [END_THINK_ID], [YES_ID], structured_outputs={"json": SCHEMA})
        with pytest.raises(HttpError):
            generate(engine, [], [YES_ID])
        assert generate(engine, [YES_ID], [])


def test_sampled_schema_with_a_chunked_prefill_does_not_crash_runner_v1(cluster: Cluster) -> None:
    engine = cluster.start(TinyLlama, *ENGINE_FLAGS)
    node = cluster.up(*engine.node_flags)

    params = {"response_format": response_format(SCHEMA), "max_tokens": 400, "temperature": 1}
    completion = node.chat("word " * 1200, stream=True, **params)

    assert list(json.loads(completion.text)) == SCHEMA["required"]


class StallingProxy(ThreadingHTTPServer):
    """Stalls one stream after each number of tokens in `positions`, until it is closed."""

    request_queue_size = 128

    def __init__(self, engine: Client) -> None:
        super().__init__(("127.0.0.1", 0), ProxyHandler)
        self.engine = engine
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.positions: list[int] = []
        self.closed = threading.Event()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        self.closed.set()
        super().server_close()


class ProxyHandler(BaseHTTPRequestHandler):
    server: StallingProxy

    def log_message(self, *_: Any) -> None:
        pass

    def do_GET(self) -> None:
        self._forward(None)

    def do_POST(self) -> None:
        self._forward(json.loads(self.rfile.read(int(self.headers["content-length"]))))

    def _forward(self, body: Any) -> None:
        with contextlib.suppress(OSError, HTTPException):
            response = self.server.engine.send(self.path, body).getresponse()
            self.send_response(response.status)
            self.end_headers()
            # The node's own probes are short.
            if body and body.get("max_tokens", 0) > MIN_TOKENS and self.server.positions:
                self._stall_after(response, self.server.positions.pop())
            else:
                self.wfile.writelines(response)

    def _stall_after(self, response: HTTPResponse, remaining: int) -> None:
        while remaining:
            if line := next(response).removeprefix(b"data:").strip():
                tokens = json.loads(line)["choices"][0]["token_ids"][:remaining]
                remaining -= len(tokens)
                event = json.dumps({"choices": [{"token_ids": tokens}]})
                self.wfile.write(f"data: {event}\n\n".encode())
        self.server.closed.wait()


def answer(completion: Completion) -> str:
    """Returns the text and the arguments of the tool calls."""
    deltas = (choice["delta"] for choice in completion.choices)
    calls = (call["function"] for delta in deltas for call in delta.get("tool_calls") or [])
    return completion.text + "".join(call.get("arguments", "") for call in calls)


@pytest.mark.parametrize("method", ["connector", full_only("regenerate")])
def test_streams_survive_a_kill_at_random_positions(
    cluster: Cluster, release: str, method: str
) -> None:
    schema = {"response_format": response_format(SCHEMA), "max_tokens": 400}
    forced = {"type": "function", "function": {"name": "f"}}
    tool = {"tools": tools(SCHEMA), "tool_choice": forced, "max_tokens": 400}
    greedy = [schema] * 20 + [tool] * 4 + [PENALTIES] * 4
    requests = greedy + [schema | {"temperature": 1}] * 20
    positions = random.Random(0).choices(range(1, MIN_TOKENS), k=len(requests))

    gateway = cluster.up("--role", "router,gateway")

    def start_engine(name: str) -> Engine:
        flags = connector_flags(cluster.dir / name) if method == "connector" else []
        return cluster.start(TinyLlama.on_release(release), *ENGINE_FLAGS, *flags)

    def join(name: str, url: str) -> Node:
        flags = ["--role", "worker", "--engine", "vllm", "--engine-url", url, "--max-num-seqs", 64]
        flags += ["--model", TinyLlama.checkpoint()]
        if method == "connector":
            flags += ["--kv-connector-socket", cluster.dir / name, "--kv-host-size", "128MiB"]
        num_workers = gateway.count_routable_workers()
        node = cluster.join(gateway, *flags)
        wait_until(lambda: gateway.count_routable_workers() > num_workers, node.name)
        return node

    def chat(index: int) -> Completion:
        return gateway.chat(f"Question {index}", stream=True, **requests[index])

    first = start_engine("a.sock")
    second = start_engine("b.sock")
    with ThreadPoolExecutor(len(requests)) as pool:
        with StallingProxy(first) as proxy:
            source = join("a.sock", proxy.url)
            expected = list(pool.map(chat, range(len(greedy))))

            num_tokens = source.metric(source.generated_metric) + sum(positions)
            proxy.positions += positions
            results = pool.map(chat, range(len(requests)))
            wait_until(lambda: source.metric(source.generated_metric) >= num_tokens, "the stalls")

            target = join("b.sock", second.url)
            first.kill()
        completions = list(results)

    for resumed, undisturbed in zip(completions, expected, strict=False):
        assert answer(resumed) == answer(undisturbed)
        assert resumed.usage["total_tokens"] == undisturbed.usage["total_tokens"]
    for sampled in completions[len(greedy) :]:
        document = json.loads(sampled.text)
        assert list(document) == SCHEMA["required"]
        assert all(re.match(PATTERN, value) for value in document.values())
    assert target.metric("starling_engine_resumes_total", method=method) == len(requests)
