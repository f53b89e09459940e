"""The socket on which the node sends commands to actors, one at a time."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from starling._types import CallError
from starling._wire import MESSAGE, Connection, Disconnected, encode


class ActorSocket:
    """Carries what a running method sends. Any task of the method may send a checkpoint."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._descriptor = connection.socket.fileno()
        self._loop = asyncio.get_running_loop()
        # Held while a frame is written, and until a checkpoint has its reply.
        self._lock = asyncio.Lock()
        self._checkpoints: set[asyncio.Task[bytes | CallError]] = set()
        self._cancellable: asyncio.Task[Any] | None = None
        self._is_watching = False

    @contextmanager
    def cancel_on_close(self) -> Iterator[None]:
        """Cancels the current task if the node closes the socket."""
        self._cancellable = asyncio.current_task()
        self._watch()
        try:
            yield
        finally:
            self._cancellable = None
            self._unwatch()

    async def send_item(self, value: object) -> None:
        payload = encode({"Yield": value})
        async with self._lock:
            if not await self._connection.send(MESSAGE, payload):
                raise asyncio.CancelledError
        await asyncio.sleep(0)  # A generator that never awaits must not starve the others.

    async def send_checkpoint(self, payload: bytes) -> bytes:
        """Returns the node's reply. Checkpoints are sent in the order of the calls."""
        # An exchange outlives a canceled caller, or its reply would be taken for a command.
        exchange = asyncio.create_task(self._exchange(payload))
        self._checkpoints.add(exchange)
        exchange.add_done_callback(self._checkpoints.discard)

        reply = await asyncio.shield(exchange)
        if isinstance(reply, Disconnected):
            raise asyncio.CancelledError
        if isinstance(reply, CallError):
            raise reply
        return reply

    async def wait_for_checkpoints(self) -> None:
        if self._checkpoints:
            await asyncio.wait(self._checkpoints)

    async def _exchange(self, payload: bytes) -> bytes | CallError:
        async with self._lock:
            self._unwatch()
            try:
                await self._connection.send(MESSAGE, payload)
                return await self._connection.receive()
            except CallError as error:
                if isinstance(error, Disconnected):
                    self._cancel()
                return error
            finally:
                self._watch()

    def _watch(self) -> None:
        """Outside an exchange the node sends nothing during a request, so readability means EOF."""
        if self._cancellable:
            self._loop.add_reader(self._descriptor, self._cancel)
            self._is_watching = True

    def _unwatch(self) -> None:
        # An exchange may be reading, and the loop keeps one reader per descriptor.
        if self._is_watching:
            self._loop.remove_reader(self._descriptor)
            self._is_watching = False

    def _cancel(self) -> None:
        self._unwatch()
        if self._cancellable:
            self._cancellable.cancel()
            self._cancellable = None
