"""Makes calls through the local node."""

import asyncio
import time
import warnings
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from msgspec import msgpack, structs

from starling._pool import POOL
from starling._tasks import is_in_background
from starling._types import CallError, Context
from starling._wire import Disconnected, StrPath, default_socket

# The node enforces the timeout. The client waits this many extra seconds in case the node hangs.
_TIMEOUT_GRACE = 5.0

# A call's context and the milliseconds until its deadline, as the node sends them.
InboundCall = tuple[Context, int]


@dataclass(slots=True)
class _Inbound:
    """The call being handled. The tasks of its handler share this object."""

    context: Context
    # On the monotonic clock.
    deadline: float


_inbound: ContextVar[_Inbound | None] = ContextVar("inbound", default=None)
serving_socket: ContextVar[StrPath | None] = ContextVar("serving_socket", default=None)


def current_context() -> Context | None:
    """Returns the metadata of the call being handled, or None outside an endpoint or actor."""
    inbound = _inbound.get()
    return inbound.context if inbound else None


def time_left() -> float | None:
    """Returns the seconds until the deadline of the call being handled, or None outside one."""
    inbound = _inbound.get()
    return max(inbound.deadline - time.monotonic(), 0) if inbound else None


def set_inbound(call: InboundCall | None) -> None:
    _inbound.set(_Inbound(call[0], time.monotonic() + call[1] / 1000) if call else None)


def renew_deadline(time_left_ms: int | None) -> None:
    if (inbound := _inbound.get()) and time_left_ms is not None:
        inbound.deadline = time.monotonic() + time_left_ms / 1000


@dataclass(frozen=True)
class Channel:
    """The options that all kinds of call share."""

    timeout: float
    socket: StrPath | None = None
    tenant: str | None = None
    ext_hook: Callable[[int, memoryview], object] | None = None

    async def stream(self, target: dict[str, object], request: object) -> AsyncGenerator[Any, None]:
        inbound = _inbound.get()
        context = inbound.context if inbound else None
        inherited_deadline = inbound.deadline if inbound else float("inf")
        if context and is_in_background():
            context = structs.replace(context, callers=())
            inherited_deadline = float("inf")

        timeout = min(self.timeout, inherited_deadline - time.monotonic())
        hello = {
            "type": "Call",
            "target": target,
            "timeout_ms": int(min(max(timeout * 1000, 0), 2**32 - 1)),
            "context": context,
            "tenant": self.tenant,
        }

        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        with POOL.connection(self.socket or serving_socket.get() or default_socket()) as connection:
            watchdog = loop.call_at(deadline + _TIMEOUT_GRACE, connection.shutdown)
            try:
                await connection.send_hello(hello, request)
                while response := await connection.receive():
                    yield msgpack.decode(response, ext_hook=self.ext_hook)
                    if not connection.is_at_end():
                        await asyncio.sleep(0)  # Reading available data yields to no other task.
            except CallError as error:
                if error.kind == "Unavailable" and loop.time() >= deadline:
                    raise CallError("DeadlineExceeded", "deadline exceeded") from None
                if isinstance(error, Disconnected) and target["type"] == "Actor":
                    message = f"the request may have run: {error.message}"
                    raise CallError("Internal", message) from None
                # An endpoint can fail with any kind after it has begun.
                error.may_have_executed |= target["type"] != "Actor"
                raise
            finally:
                watchdog.cancel()

    async def unary(self, target: dict[str, object], request: object) -> Any:
        responses = [response async for response in self.stream(target, request)]
        if len(responses) != 1:
            message = f"expected one response, but got {len(responses)}; use `async for`"
            raise CallError("Invalid", message)
        return responses[0]


class Call(Coroutine[Any, Any, Any]):
    """A request that has not been sent. Await it for one response, or iterate over it for a stream.

    Either raises `CallError` on failure; a broken stream never ends normally. Like any coroutine,
    a call can be awaited once, or be given to `asyncio.create_task`.
    """

    def __init__(
        self,
        unary: Callable[[], Coroutine[Any, Any, Any]],
        stream: Callable[[], AsyncGenerator[Any, None]],
    ) -> None:
        self._unary = unary
        self._stream = stream
        self._responses: AsyncGenerator[Any, None] | None = None
        self._coroutine: Coroutine[Any, Any, Any] | None = None

    def __del__(self) -> None:
        if self._coroutine is None and self._responses is None:
            message = "a Starling call was never awaited, so it was not sent"
            warnings.warn(message, RuntimeWarning, stacklevel=2, source=self)

    def _started(self) -> Coroutine[Any, Any, Any]:
        self._coroutine = self._coroutine or self._unary()
        return self._coroutine

    def __await__(self) -> Generator[Any, None, Any]:
        if self._coroutine is not None:
            raise RuntimeError("cannot reuse an already awaited call")
        return self._started().__await__()

    def send(self, value: Any, /) -> Any:
        return self._started().send(value)

    def throw(self, *exception: Any) -> Any:
        return self._started().throw(*exception)

    def close(self) -> None:
        self._started().close()

    def __aiter__(self) -> "Call":
        return self

    def __anext__(self) -> Awaitable[Any]:
        self._responses = self._responses or self._stream()
        return anext(self._responses)

    async def aclose(self) -> None:
        """Cancels the stream."""
        if self._responses is not None:
            await self._responses.aclose()


def call(
    name: str,
    request: object = None,
    *,
    timeout: float = 30.0,
    wait_for_ready: bool = False,
    socket: StrPath | None = None,
) -> Call:
    """Calls the endpoint `name`.

    Args:
        timeout: Seconds allowed for the whole call. Inside a handler, its deadline applies too.
        wait_for_ready: Wait for an instance to appear instead of failing.
        socket: The node's socket. Inside a handler, defaults to the handler's socket.
    """
    channel = Channel(timeout, socket)
    target = {"type": "Endpoint", "name": name, "wait_for_ready": wait_for_ready}
    return Call(lambda: channel.unary(target, request), lambda: channel.stream(target, request))
