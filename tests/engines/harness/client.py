"""A client for the OpenAI API and Prometheus metrics of a gateway or an engine."""

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPMessage, HTTPResponse
from typing import Any

READ_TIMEOUT_S = 300
API_KEY = "starling-test-key"
DEFAULT_HEADERS = {
    "authorization": f"Bearer {API_KEY}",
    "connection": "close",
    "content-type": "application/json",
}

Headers = Mapping[str, str] | None
Prompt = str | list[int]


class HttpError(Exception):
    """An error status, or an error event in a stream whose status was 200."""

    def __init__(self, status: int, body: str) -> None:
        super().__init__(f"HTTP {status}: {body}")
        self.status = status
        self.body = body


@dataclass
class Completion:
    """A text or chat completion with one choice. A non-streaming response is a single chunk."""

    headers: HTTPMessage
    chunks: list[Any] = field(default_factory=list)

    @property
    def choices(self) -> list[Any]:
        return [choice for chunk in self.chunks for choice in chunk["choices"]]

    @property
    def text(self) -> str:
        parts = (choice.get("message") or choice.get("delta") or choice for choice in self.choices)
        return "".join(part.get("content") or part.get("text") or "" for part in parts)

    @property
    def finish_reason(self) -> Any:
        return self.choices[-1]["finish_reason"]

    @property
    def usage(self) -> Any:
        return self.chunks[-1]["usage"]

    @property
    def cached_tokens(self) -> int:
        return int((self.usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0))


def check_sequence_numbers(events: list[Any]) -> None:
    """Checks that a background response's stream lost and repeated no event."""
    last = -1
    for event in events:
        # A keep-alive repeats the last number. Whether one is sent depends on the machine's speed.
        last += event.type != "keepalive"
        assert event.sequence_number == last, event


class Stream(Iterator[Any]):
    """Iterates over the chunks of a streaming response and collects them in `completion`."""

    def __init__(self, response: HTTPResponse) -> None:
        self._response = response
        self.completion = Completion(response.headers)

    def __next__(self) -> Any:
        while not self._response.closed:
            line = self._response.readline().decode()
            if not line:
                raise ConnectionError("the stream ended without [DONE]")
            if line.startswith("data: [DONE]"):
                self.close()
            elif line.startswith("data:"):
                chunk = json.loads(line.removeprefix("data:"))
                if "error" in chunk:
                    raise HttpError(self._response.status, json.dumps(chunk))
                self.completion.chunks.append(chunk)
                return chunk
        raise StopIteration

    def finish(self) -> Completion:
        """Reads the rest of the stream."""
        for _ in self:
            pass
        return self.completion

    def close(self) -> None:
        """Disconnects, which cancels an unfinished request."""
        self._response.close()


class Client:
    """Requests default to 8 greedy tokens of the first listed model. `None` omits a parameter."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.url = f"http://127.0.0.1:{port}"
        self._model = ""

    @property
    def model(self) -> str:
        self._model = self._model or self.get("/v1/models")["data"][0]["id"]
        return self._model

    def connect(self) -> HTTPConnection:
        return HTTPConnection("127.0.0.1", self.port, timeout=READ_TIMEOUT_S)

    def send(self, path: str, body: Any = None, headers: Headers = None) -> HTTPConnection:
        """Sends a POST request if there is a body, and a GET request otherwise."""
        connection = self.connect()
        headers = {**DEFAULT_HEADERS, **(headers or {})}
        if body is None:
            connection.request("GET", path, headers=headers)
        else:
            connection.request("POST", path, json.dumps(body), headers)
        return connection

    def request(self, path: str, body: Any = None, headers: Headers = None) -> HTTPResponse:
        """Like `send`, and waits for the response's headers."""
        response = self.send(path, body, headers).getresponse()
        if response.status >= 400:
            raise HttpError(response.status, response.read().decode())
        return response

    def get(self, path: str) -> Any:
        return json.load(self.request(path))

    def post(self, path: str, body: Any) -> Any:
        return json.load(self.request(path, body))

    def complete(self, prompt: Prompt, headers: Headers = None, **params: Any) -> Completion:
        """Returns the whole completion, also with `stream=True`."""
        return self._collect("/v1/completions", {"prompt": prompt, **params}, headers)

    def chat(self, message: str, headers: Headers = None, **params: Any) -> Completion:
        messages = [{"role": "user", "content": message}]
        return self._collect("/v1/chat/completions", {"messages": messages, **params}, headers)

    def stream(self, prompt: Prompt, headers: Headers = None, **params: Any) -> Stream:
        """Returns as soon as the response headers arrive."""
        body = self._with_defaults({"prompt": prompt, "stream": True, **params})
        return Stream(self.request("/v1/completions", body, headers))

    def metric(self, name: str, /, **labels: str) -> float:
        """Sums the samples that have the given labels; 0 if there are none."""
        text = self.request("/metrics").read().decode()
        samples = re.findall(rf"^{re.escape(name)}(\{{.*\}})? (\S+)", text, re.MULTILINE)
        return sum(
            float(value)
            for label_set, value in samples
            if labels.items() <= set(re.findall(r'(\w+)="([^"]*)"', label_set))
        )

    def _collect(self, path: str, params: dict[str, Any], headers: Headers) -> Completion:
        response = self.request(path, self._with_defaults(params), headers)
        if params.get("stream"):
            return Stream(response).finish()
        return Completion(response.headers, [json.load(response)])

    def _with_defaults(self, params: dict[str, Any]) -> dict[str, Any]:
        body = {"model": self.model, "max_tokens": 8, "temperature": 0, **params}
        if body.get("stream"):
            body.setdefault("stream_options", {"include_usage": True})
        return {name: value for name, value in body.items() if value is not None}
