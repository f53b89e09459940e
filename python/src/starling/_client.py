"""Calls endpoints through the local node."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import closing
from contextvars import ContextVar
from typing import Any

from msgspec import msgpack

from starling._types import CallError, Context
from starling._wire import Connection, StrPath, default_socket

# The node enforces the timeout. The client waits this many extra seconds in case the node hangs.
_TIMEOUT_GRACE = 5.0

inbound_context: ContextVar[Context | None] = ContextVar("inbound_context", default=None)
serving_socket: ContextVar[StrPath | None] = ContextVar("serving_socket", default=None)


def current_context() -> Context | None:
    """Returns the metadata of the call being handled, or None outside an endpoint handler."""
    return inbound_context.get()


async def call(
    name: str,
    request: object = None,
    *,
    timeout: float = 30.0,
    wait_for_ready: bool = False,
    socket: StrPath | None = None,
) -> AsyncGenerator[Any, None]:
    """Yields the responses of the endpoint `name`. Closing the generator cancels the call.

    Args:
        timeout: Seconds allowed for the whole call.
        wait_for_ready: Wait for an instance to appear instead of failing.
        socket: The node's socket. Inside a handler, defaults to the handler's socket.

    Raises:
        CallError: The call failed. A broken stream never ends normally.
    """
    hello = {
        "type": "Call",
        "name": name,
        "timeout_ms": int(min(max(timeout * 1000, 0), 2**32 - 1)),
        "wait_for_ready": wait_for_ready,
        "context": current_context(),
    }
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    with closing(Connection.open(socket or serving_socket.get() or default_socket())) as connection:
        watchdog = loop.call_at(deadline + _TIMEOUT_GRACE, connection.shutdown)
        try:
            await connection.send_hello(hello, request)
            while response := await connection.receive():
                yield msgpack.decode(response)
                await asyncio.sleep(0)  # Reading available data does not yield to other tasks.
        except CallError as error:
            if error.kind == "Unavailable" and loop.time() >= deadline:
                raise CallError("DeadlineExceeded", "deadline exceeded") from None
            raise
        finally:
            watchdog.cancel()
