"""Keeps handlers registered with the local node, and drains them on shutdown."""

import asyncio
import logging
import signal
from collections.abc import Callable, Coroutine
from contextlib import closing, suppress
from functools import partial

from starling._actor_class import ActorClass, declared_actor
from starling._actor_host import ActorHost
from starling._calls import serve_call
from starling._client import serving_socket
from starling._handlers import Handler
from starling._types import CallError
from starling._wire import END, MESSAGE, Connection, StrPath, default_socket

logger = logging.getLogger("starling")

# In seconds.
_HEARTBEAT_INTERVAL = 0.25
_RECONNECT_INTERVAL = 0.5
_REGISTRATION_TIMEOUT = 600.0  # The node may have to download a tokenizer.
_CLEANUP_TIMEOUT = 5.0


def run(
    *handlers: Handler | type, socket: StrPath | None = None, drain_timeout: float = 600.0
) -> None:
    """Runs `serve` until SIGINT or SIGTERM, then drains. A second signal ends the drain."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")

    async def main() -> None:
        server = asyncio.create_task(serve(*handlers, socket=socket, drain_timeout=drain_timeout))
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, server.cancel)
        with suppress(asyncio.CancelledError):
            await server

    asyncio.run(main())


async def serve(
    *handlers: Handler | type, socket: StrPath | None = None, drain_timeout: float = 600.0
) -> None:
    """Serves until cancelled, then drains. Waits for the node, and reconnects if it restarts.

    Args:
        socket: The node's socket. Defaults to `STARLING_PYTHON_SOCKET`, or that of `starling up`.
        drain_timeout: Seconds after which the drain cancels the remaining requests.

    Raises:
        CallError: The node rejected a handler, for example because of its name.
    """
    declared = [each if isinstance(each, Handler) else declared_actor(each) for each in handlers]
    if not declared or not all(declared):
        raise TypeError("pass what @starling.actor, @starling.endpoint or @starling.model returns")
    for handler in declared:
        if isinstance(handler, ActorClass):
            handler.check_annotations()

    path = socket or default_socket()
    registrations = [_Registration(handler, path) for handler in declared if handler]
    tasks = [registration.task for registration in registrations]
    try:
        failed, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        failed.pop().result()
    finally:
        logger.info("draining for up to %g s", drain_timeout)
        for registration in registrations:
            registration.drain()
        try:
            await asyncio.wait(tasks, timeout=drain_timeout)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


def _hello(handler: Handler | ActorClass) -> dict[str, object]:
    if isinstance(handler, ActorClass):
        return {
            "type": "ServeActor",
            "name": handler.name,
            "durable": handler.durable,
            "idle_timeout_ms": int(handler.idle_timeout * 1000),
            "schema_version": handler.version,
            "handler_timeout_ms": int(handler.handler_timeout * 1000),
            "cancellable": handler.cancellable,
            "read_only": handler.read_only,
        }
    return {
        "type": "ServeEndpoint" if handler.model_options is None else "ServeModel",
        "name": handler.name,
        "max_concurrency": handler.max_concurrency,
        **(handler.model_options or {}),
    }


class _Registration:
    """One handler's connection to the node, and its running calls."""

    def __init__(self, handler: Handler | ActorClass, path: StrPath) -> None:
        self._handler = handler
        self._path = path
        self._calls: dict[asyncio.Task[None], Connection] = {}
        self._registered = False
        self._draining = False
        self.task = asyncio.create_task(self._run())

    def drain(self) -> None:
        self._draining = True
        if not self._registered:
            self.task.cancel()

    async def _run(self) -> None:
        serving_socket.set(self._path)
        last_reason = None
        while True:
            try:
                with closing(Connection.open(self._path)) as connection:
                    await self._register(connection)
                    last_reason = None
                    await self._accept_calls(connection)
                reason = "the node stopped, or the event loop was blocked for too long"
            except CallError as error:
                if error.kind == "Invalid":
                    raise
                reason = error.message
            if self._draining:
                return
            if reason != last_reason:
                logger.warning("%s is waiting to register: %s", self._handler.name, reason)
            last_reason = reason
            await asyncio.sleep(_RECONNECT_INTERVAL)

    async def _register(self, connection: Connection) -> None:
        handler = self._handler
        watchdog = asyncio.get_running_loop().call_later(_REGISTRATION_TIMEOUT, connection.shutdown)
        try:
            await connection.send_hello(_hello(handler))
            await connection.receive()
        finally:
            watchdog.cancel()
        logger.info("serving %s", handler.name)

    async def _accept_calls(self, connection: Connection) -> None:
        self._registered = True
        heartbeats = asyncio.create_task(self._send_heartbeats(connection))
        handler = self._handler
        host = None
        serve_socket: Callable[[Connection], Coroutine[None, None, None]]
        if isinstance(handler, ActorClass):
            host = ActorHost(handler)
            serve_socket = host.serve
        else:
            serve_socket = partial(serve_call, handler)
        try:
            while call := await connection.accept(buffered=host is not None):
                task = asyncio.create_task(serve_socket(call))
                self._calls[task] = call
                task.add_done_callback(self._calls.pop)
        finally:
            heartbeats.cancel()
            for open_connection in (connection, *self._calls.values()):
                open_connection.shutdown()
            # The node has given up on the actors' requests, and not all watch their sockets.
            for task in self._calls if host else ():
                task.cancel()
            await asyncio.wait([heartbeats, *self._calls], timeout=_CLEANUP_TIMEOUT)
            self._registered = False

    async def _send_heartbeats(self, connection: Connection) -> None:
        while not self._draining and await connection.send(MESSAGE):
            await asyncio.sleep(_HEARTBEAT_INTERVAL)
        # The node answers by closing the connection once the running calls have finished.
        await connection.send(END)
        while await connection.send(MESSAGE):
            await asyncio.sleep(_HEARTBEAT_INTERVAL)
