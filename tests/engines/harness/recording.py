"""Records an engine's HTTP traffic and KV events, and replays them without the engine.

A recording has one JSON line per exchange. Replay matches requests by path and body, never by
time, and publishes the KV events that followed each request.
"""

import base64
import contextlib
import json
import re
import threading
from abc import ABC, abstractmethod
from dataclasses import asdict, dataclass, field
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import zmq

from .client import READ_TIMEOUT_S, Client
from .engines import Engine
from .paths import ENGINES, MODEL, ROOT, model_dir
from .process import free_port, wait_until

RECORDINGS = ROOT / "tests/engines/recordings"
# Salts derive from the model version, so they change for reasons unrelated to the protocol.
SALT = re.compile(rb"starling-[0-9a-f]{32}")
UNUSED_METRIC = re.compile(rb"#|http_|process_|python_|[\w:]+_(bucket|count|created|sum)\b")


@dataclass
class Exchange:
    path: str
    request: Any
    """The JSON body, or None for a GET request."""
    status: int
    content_type: str
    response: str = ""
    cancelled: bool = False
    """Whether the client disconnected before the end of the response."""
    events: list[str] = field(default_factory=list)
    """MessagePack event batches in Base64."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: "_Server"

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_POST(self) -> None:
        self.server.respond(self, self.rfile.read(int(self.headers.get("content-length", 0))))

    do_GET = do_POST

    def send_head(self, exchange: Exchange) -> None:
        self.send_response(exchange.status)
        self.send_header("content-type", exchange.content_type)
        self.send_header("transfer-encoding", "chunked")
        self.end_headers()

    def send_chunk(self, data: bytes) -> None:
        """An empty chunk ends the response."""
        self.wfile.write(b"%x\r\n%b\r\n" % (len(data), data))

    def log_message(self, *_: Any) -> None:
        pass


class _Server(ThreadingHTTPServer, Client, ABC):
    """An HTTP server and a ZeroMQ socket, both open inside a `with` block."""

    def __init__(self, kind: str, socket_type: int) -> None:
        Client.__init__(self, free_port())
        ThreadingHTTPServer.__init__(self, ("127.0.0.1", self.port), _Handler)
        self._file = RECORDINGS / f"{kind}.jsonl"
        self._lock = threading.Lock()
        self._exchanges: list[Exchange] = []
        self._events: zmq.Socket[bytes] = zmq.Context.instance().socket(socket_type)
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    @abstractmethod
    def respond(self, handler: _Handler, body: bytes) -> None: ...

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
        self._events.close(linger=0)


class Recorder(_Server):
    """A proxy for `engine`. Keeps every POST request and the first GET request for each path."""

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine.kind, zmq.SUB)
        self.node_flags = [self.url if flag == engine.url else flag for flag in engine.node_flags]
        self._engine = engine
        self._events.subscribe(b"")
        self._events.connect(f"tcp://127.0.0.1:{engine.events_port}")

    def respond(self, handler: _Handler, body: bytes) -> None:
        exchange = Exchange(handler.path, json.loads(body or "null"), status=0, content_type="")
        with self._lock:
            self._collect_events()
            if body or all(known.path != exchange.path for known in self._exchanges):
                self._exchanges.append(exchange)
        upstream = HTTPConnection("127.0.0.1", self._engine.port, timeout=READ_TIMEOUT_S)
        upstream.request(handler.command, handler.path, body, dict(handler.headers))
        with contextlib.closing(upstream), upstream.getresponse() as response:
            exchange.status = response.status
            exchange.content_type = response.getheader("content-type", "text/plain")
            exchange.cancelled = True
            handler.send_head(exchange)
            for line in response:
                if exchange.path != "/metrics" or not UNUSED_METRIC.match(line):
                    exchange.response += line.decode()
                    handler.send_chunk(line)
            exchange.cancelled = False
            handler.send_chunk(b"")

    def save(self) -> None:
        with self._lock:
            self._collect_events()
            lines = [json.dumps(asdict(each), separators=(",", ":")) for each in self._exchanges]
        text = "\n".join(lines) + "\n"
        for path, name in {
            model_dir(): MODEL,
            ENGINES: "engines",
            ROOT: ".",
            Path.home(): "~",
        }.items():
            text = text.replace(str(path), name)
        self._file.write_text(text)

    def _collect_events(self) -> None:
        """Attributes the pending events to the latest POST request."""
        posts = [exchange for exchange in self._exchanges if exchange.request]
        while posts and self._events.poll(0):
            _topic, _sequence, batch = self._events.recv_multipart()
            posts[-1].events.append(base64.b64encode(batch).decode())


class Replayer(_Server):
    """Serves each recorded POST exchange once, and each GET exchange any number of times."""

    def __init__(self, kind: str) -> None:
        super().__init__(kind, zmq.XPUB)
        endpoint = f"tcp://127.0.0.1:{free_port()}"
        self.node_flags = ["--engine", kind, "--engine-url", self.url, "--model", MODEL]
        self.node_flags += ["--kv-events-endpoint", endpoint]
        self.unrecorded: list[str] = []
        self.open_streams: set[_Handler] = set()
        self._exchanges += [
            Exchange(**json.loads(line)) for line in self._file.read_text().splitlines()
        ]
        self._salts: dict[bytes, bytes] = {}
        self._sequence = 0
        self._events.bind(endpoint)

    def check_requests(self) -> None:
        """Fails if a request since the previous check was not in the recording."""
        requests = "\n".join(self.unrecorded)
        self.unrecorded.clear()
        assert not requests, f"unrecorded requests; run `make record-engines`:\n{requests}"

    def wait_for_subscriber(self) -> None:
        def has_subscriber() -> int:
            with self._lock:
                return self._events.poll(0)

        wait_until(has_subscriber, "a KV event subscriber")

    def respond(self, handler: _Handler, body: bytes) -> None:
        with self._lock:
            exchange = self._take(handler.path, body)
            if exchange is None:
                self.unrecorded.append(f"{handler.command} {handler.path} {body.decode()}")
                handler.send_error(400, "request is not in the recording")
                return
            for batch in exchange.events:
                self._publish(base64.b64decode(batch))
        handler.send_head(exchange)
        if exchange.response:
            handler.send_chunk(exchange.response.encode())
        if not exchange.cancelled:
            handler.send_chunk(b"")
            return
        self.open_streams.add(handler)
        try:
            handler.rfile.read()
        finally:
            self.open_streams.remove(handler)

    def _take(self, path: str, body: bytes) -> Exchange | None:
        for exchange in self._exchanges:
            if exchange.path == path and self._matches(exchange, body):
                # A node repeats its probes whenever it reconnects.
                if body and path not in ("/tokenize", "/inference/v1/generate"):
                    self._exchanges.remove(exchange)
                return exchange
        return None

    def _matches(self, exchange: Exchange, body: bytes) -> bool:
        """Compares request bodies under a one-to-one mapping from recorded salts to actual ones."""
        recorded = json.dumps(exchange.request).encode()
        salts = dict(zip(SALT.findall(recorded), SALT.findall(body), strict=False)) | self._salts
        if len(set(salts.values())) < len(salts):
            return False
        if json.loads(_replace_salts(recorded, salts)) != json.loads(body or "null"):
            return False
        self._salts = salts
        return True

    def _publish(self, batch: bytes) -> None:
        sequence = self._sequence.to_bytes(8, "big")
        self._events.send_multipart([b"", sequence, _replace_salts(batch, self._salts)])
        self._sequence += 1


def _replace_salts(data: bytes, salts: dict[bytes, bytes]) -> bytes:
    return SALT.sub(lambda match: salts.get(match[0], match[0]), data)
