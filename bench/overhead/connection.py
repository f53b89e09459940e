"""An HTTP client that spends a few microseconds on a streamed token.

aiohttp wakes a task for each, which at 10,000 tokens per second takes CPU time from the servers.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import httptools

from routers.client import OUTPUT_TOKEN

# Starling sends reasoning also under its former name.
REPEATED_REASONING = re.compile(rb'"reasoning_content":"[^"]*"')


def count_tokens(stream: bytes) -> int:
    return REPEATED_REASONING.sub(b"", stream).count(OUTPUT_TOKEN)


class Request(NamedTuple):
    path: str
    body: bytes
    # Returns whether the body of a response is complete and right.
    accepts: Callable[[bytes], bool]


class RequestError(Exception):
    pass


@dataclass
class Response:
    sent_at: float = 0
    status: int | None = None
    # When each piece of the body arrived.
    times: list[float] = field(default_factory=list)
    pieces: list[bytes] = field(default_factory=list)

    def token_times(self) -> list[float]:
        pieces = zip(self.times, self.pieces, strict=True)
        return [at for at, piece in pieces for _ in range(count_tokens(piece))]

    def ttft_seconds(self) -> float:
        """A response without tokens counts when it is complete."""
        pieces = zip(self.times, self.pieces, strict=True)
        first = next((at for at, piece in pieces if OUTPUT_TOKEN in piece), self.times[-1])
        return first - self.sent_at


class Connection(asyncio.Protocol):
    """Carries one request at a time."""

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.parser = httptools.HttpResponseParser(self)
        self.response = Response()
        self.ended = asyncio.Event()

    async def send(self, request: Request, response: Response | None = None) -> Response:
        """Fills `response` as its body arrives. Raises `RequestError` unless it is accepted."""
        if self.transport.is_closing():
            raise RequestError("the server closed an idle connection")

        head = f"POST {request.path} HTTP/1.1\r\nhost: localhost\r\n"
        head += f"content-type: application/json\r\ncontent-length: {len(request.body)}\r\n\r\n"
        self.response = response or Response()
        self.ended.clear()
        self.response.sent_at = time.perf_counter()
        self.transport.write(head.encode() + request.body)
        await self.ended.wait()

        status, body = self.response.status, b"".join(self.response.pieces)
        if status != 200 or not request.accepts(body):
            raise RequestError(f"status {status}, and a body that ends with {body[-400:]!r}")
        return self.response

    def data_received(self, data: bytes) -> None:
        self.parser.feed_data(data)

    def on_headers_complete(self) -> None:
        self.response.status = self.parser.get_status_code()

    def on_body(self, piece: bytes) -> None:
        self.response.times.append(time.perf_counter())
        self.response.pieces.append(piece)

    def on_message_complete(self) -> None:
        self.ended.set()

    def connection_lost(self, _error: Exception | None) -> None:
        self.ended.set()


@contextlib.asynccontextmanager
async def connect(port: int) -> AsyncIterator[Connection]:
    loop = asyncio.get_running_loop()
    transport, connection = await loop.create_connection(Connection, "127.0.0.1", port)
    with contextlib.closing(transport):
        yield connection
