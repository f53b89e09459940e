"""A server with vLLM's OpenAI-compatible API, whose responses a test supplies."""

import contextlib
import json
import threading
from collections import deque
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from .process import free_port


@dataclass
class Reply:
    body: Any
    """A JSON document, raw bytes, or a list of events to stream."""
    status: int = 200
    hold: bool = False
    """Keeps the response open until the client disconnects."""


def chunk(finish_reason: str | None = None, logprobs: Any = None, **delta: Any) -> Any:
    return {"choices": [{"delta": delta, "logprobs": logprobs, "finish_reason": finish_reason}]}


def usage(prompt_tokens: int, completion_tokens: int) -> Any:
    counts = {"prompt_tokens": prompt_tokens, "completion_tokens": completion_tokens}
    return {"choices": [], "usage": counts}


ROLE = chunk(role="assistant", content="")
HELLO = Reply([ROLE, chunk(content="He"), chunk("stop", content="llo"), usage(7, 3)])


class _Handler(BaseHTTPRequestHandler):
    server: "ScriptedServer"

    def do_GET(self) -> None:
        replies = {"/health": Reply({}), "/v1/models": Reply({"data": self.server.models})}
        if self.server.is_pooling:
            replies["/pooling"] = Reply({}, 405)
        if self.server.version:
            replies["/version"] = Reply({"version": self.server.version})
        if self.server.metrics:
            replies["/metrics"] = Reply(self.server.metrics.encode())
        self.send(replies.get(self.path, Reply({}, 404)))

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path == "/tokenize" and not self.server.script:
            return self.send(Reply({}, 404))
        # A router's probe can arrive at any time, and must not take a test's reply.
        if "Starling probe" in str(body):
            return self.send(self.server.default)
        self.server.requests.append({"path": self.path, **body})
        self.send(self.server.respond(body))

    def send(self, reply: Reply) -> None:
        with contextlib.suppress(ConnectionError):
            self.send_response(reply.status)
            self.end_headers()
            if isinstance(reply.body, list):
                for event in reply.body:
                    self.wfile.write(f"data: {json.dumps(event)}\n\n".encode())
            elif isinstance(reply.body, bytes):
                self.wfile.write(reply.body)
            else:
                self.wfile.write(json.dumps(reply.body).encode())
            if reply.hold:
                self.rfile.read()
        if reply.hold:
            self.server.disconnected.set()

    def log_message(self, *_: Any) -> None:
        pass


class ScriptedServer(ThreadingHTTPServer):
    """Responds to POST requests from `script`, and with `default` once that is empty."""

    request_queue_size = 128
    metrics = ""
    version = ""

    def __init__(self, owner: str = "vllm", is_pooling: bool = False) -> None:
        super().__init__(("127.0.0.1", free_port()), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.is_pooling = is_pooling
        self.models: list[Any] = [
            {"id": "theirs", "owned_by": owner, "root": "/missing/model", "max_model_len": 8192}
        ]
        self.default = HELLO
        self.script: deque[Reply] = deque()
        self.requests: list[Any] = []
        self.disconnected = threading.Event()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def respond(self, body: Any) -> Reply:
        return self.script.popleft() if self.script else self.default

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
