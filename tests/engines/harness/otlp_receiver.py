"""An OTLP/HTTP receiver that keeps the requests sent to it."""

import re
import threading
from dataclasses import dataclass
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from .process import free_port


@dataclass
class Export:
    path: str
    headers: Message
    body: bytes


@dataclass
class Span:
    id: bytes
    parent_id: bytes


class _Handler(BaseHTTPRequestHandler):
    server: "OtlpReceiver"

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        self.server.exports.append(Export(self.path, self.headers, body))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


class OtlpReceiver(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", free_port()), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.exports: list[Export] = []
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def span(self, trace_id: str, name: str) -> Span | None:
        """Finds a span that has a parent, by the protobuf encoding of its first four fields."""
        pattern = rb"%b\x12\x08(.{8})\x22\x08(.{8})\x2a.%b" % (
            re.escape(bytes.fromhex(trace_id)),
            re.escape(name.encode()),
        )
        found = re.search(pattern, b"".join(export.body for export in self.exports), re.DOTALL)
        return Span(*found.groups()) if found else None

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()
