"""Runs a handler's generator for one inbound call."""

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import aclosing, closing
from typing import cast

import msgspec

from starling._client import InboundCall, set_inbound
from starling._exceptions import ActorError, pack, printable
from starling._handlers import Handler
from starling._types import CallError, InvalidRequest
from starling._wire import END, ERROR, MESSAGE, Connection, encode

logger = logging.getLogger("starling")

_MAX_ERROR_CHARS = 1024


async def serve_call(handler: Handler, connection: Connection) -> None:
    """Streams the responses, and cancels the generator if the socket closes first."""
    with closing(connection):
        try:
            context = await connection.receive()
            payload = await connection.receive()
        except CallError:
            return
        set_inbound(msgspec.msgpack.decode(context, type=InboundCall | None))
        canceled = asyncio.Event()
        tasks = [
            asyncio.create_task(_respond(handler, payload, connection, canceled)),
            # The node sends nothing after the request, so readability means EOF.
            asyncio.create_task(connection.wait_readable()),
        ]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            canceled.set()
            await asyncio.wait(tasks)


async def _respond(
    handler: Handler, payload: bytes, connection: Connection, canceled: asyncio.Event
) -> None:
    try:
        async with aclosing(_create_generator(handler, payload)) as responses:
            async for response in responses:
                if not await connection.send(MESSAGE, encode(response)):
                    # The socket closed. Wait for `serve_call` to cancel this task, so that the
                    # cancellation does not interrupt the generator's `finally` blocks.
                    await canceled.wait()
                if canceled.is_set():
                    return  # The generator suppressed its cancellation.
                await asyncio.sleep(0)  # A generator that never awaits must not starve the others.
    except (Exception, asyncio.CancelledError) as exception:
        # A handler can also raise `CancelledError` by awaiting a canceled task.
        if isinstance(exception, asyncio.CancelledError) and canceled.is_set():
            raise
        is_model = handler.model_options is not None
        await _send_error(connection, _to_call_error(handler.name, exception, hides_text=is_model))
    else:
        await connection.send(END)


def _create_generator(handler: Handler, payload: bytes) -> AsyncGenerator[object, None]:
    try:
        request = handler.decode(payload)
    except msgspec.DecodeError as error:
        raise InvalidRequest(str(error)) from None
    return cast(AsyncGenerator[object, None], handler(request))


async def send_actor_error(connection: Connection, name: str, exception: BaseException) -> None:
    error = _to_call_error(name, exception, hides_text=False)
    # A nested call's error loses its kind, which could invite a retry.
    if error is exception and error.kind != "DeadlineExceeded":
        error = CallError("Internal", f"a call that {name} made failed: {error}")

    has_own_kind = isinstance(exception, CallError | InvalidRequest)
    is_raised = isinstance(exception, ActorError) or not has_own_kind
    await _send_error(connection, error, pack(exception) if is_raised else None)


async def _send_error(connection: Connection, error: CallError, param: str | None = None) -> None:
    message = printable(error.message[:_MAX_ERROR_CHARS])
    await connection.send(ERROR, encode({"kind": error.kind, "message": message, "param": param}))


def _to_call_error(name: str, exception: BaseException, hides_text: bool) -> CallError:
    """Logs an unexpected exception, and returns the error for the caller."""
    if isinstance(exception, InvalidRequest):
        return CallError("Invalid", str(exception))
    logger.error("%s raised an exception", name, exc_info=exception)
    summary = f"{name} raised {type(exception).__name__}"
    if hides_text:
        # HTTP clients are untrusted, and the exception's text may contain secrets.
        return CallError("Internal", f"{summary}; see the log of the Python process")
    if isinstance(exception, CallError):
        return exception
    return CallError("Internal", f"{summary}: {printable(exception)}")
