"""Holds the instances of an actor class, and runs the requests that the node sends them."""

import asyncio
import inspect
from collections.abc import AsyncGenerator, Generator, Iterator
from contextlib import aclosing, closing, contextmanager, nullcontext
from typing import Any, Literal

import msgspec

from starling._actors import ActorClass, ActorContext, check_no_field_dropped, decode, running_actor
from starling._calls import send_actor_error
from starling._client import InboundCall, set_inbound
from starling._tasks import follow_child_tasks
from starling._types import CallError
from starling._wire import ERROR, MESSAGE, Connection, encode

_NIL = msgspec.Raw(encode(None))


class _SelectorTerm(msgspec.Struct):
    key: str
    values: list[str] | None
    negated: bool

    def __str__(self) -> str:
        negation = "!" if self.negated else ""
        if self.values is None:
            return negation + self.key
        return f"{self.key}{negation}={'|'.join(self.values)}"


class _Selector(msgspec.Struct):
    terms: list[_SelectorTerm]


class _Message(msgspec.Struct):
    command: Literal["Start", "Handle", "Stop", "Abort"]
    instance: int
    key: str
    request: msgspec.Raw
    # Nil for the constructor's state.
    state: msgspec.Raw
    older_version: int | None
    streams: bool
    call: InboundCall | None
    selector: _Selector | None = None


_DECODER = msgspec.msgpack.Decoder(_Message)


class _Instance:
    def __init__(self, selector: _Selector | None) -> None:
        self.select = ",".join(map(str, selector.terms)) if selector and selector.terms else None
        self.object: Any = None
        self.initial_state = b""
        # The node sends one request at a time, but may give up on one that is still running.
        self.lock = asyncio.Lock()
        self.task: asyncio.Task[Any] | None = None


class ActorHost:
    """Lives as long as one registration with the node."""

    def __init__(self, actor_class: ActorClass) -> None:
        self._class = actor_class
        self._instances: dict[int, _Instance] = {}

    async def serve(self, connection: Connection) -> None:
        """Runs one command after another until the socket closes."""
        follow_child_tasks()
        with closing(connection):
            while True:
                try:
                    message = _DECODER.decode(await connection.receive())
                except CallError:
                    return
                context = ActorContext(self._class.name, message.key)
                running_actor.set(context)
                set_inbound(message.call)

                try:
                    await _send_return(connection, context, *await self._run(message, connection))
                except asyncio.CancelledError:
                    # Unless the method awaited a canceled task, the socket has closed.
                    error = {"kind": "Internal", "message": "the method was canceled"}
                    await connection.send(ERROR, encode(error))
                except BaseException as exception:
                    # `SystemExit` would otherwise stop the event loop, and every actor with it.
                    await send_actor_error(connection, self._class.name, exception)

    async def _run(
        self, message: _Message, connection: Connection
    ) -> tuple[object, msgspec.Raw | None]:
        """Returns the reply, and the durable state if it has changed."""
        if message.command == "Abort":
            aborted = self._instances.pop(message.instance, None)
            if aborted and aborted.task:
                aborted.task.cancel()
            return None, None

        if message.command == "Start":
            self._instances[message.instance] = _Instance(message.selector)
        instance = self._instances[message.instance]
        running_actor.get().select = instance.select
        async with instance.lock:
            instance.task = asyncio.current_task()
            try:
                if message.command == "Stop":
                    del self._instances[message.instance]
                return await self._run_turn(instance, message, connection)
            finally:
                instance.task = None
                running_actor.get().is_closed = True

    async def _run_turn(
        self, instance: _Instance, message: _Message, connection: Connection
    ) -> tuple[object, msgspec.Raw | None]:
        kind = self._class
        if message.command == "Start":
            instance.object = kind.cls()
            instance.initial_state = kind.encode_state(instance.object)
            if kind.durable:
                kind.check_state(instance.object.state, instance.initial_state)
        target = instance.object

        # The node decides whether the previous request counts, so its copy replaces the object's.
        saved = instance.initial_state if message.state == _NIL else bytes(message.state)
        older_version = None if message.state == _NIL else message.older_version
        if older_version is not None:
            saved = kind.migrate(older_version, saved)
        if kind.durable:
            target.state = kind.decode_state(saved)
        before = kind.encode_state(target)

        reply = None
        if message.command == "Handle":
            name, bound = kind.resolve(decode(message.request))
            with _cancel_on_close(connection) if name in kind.cancellable else nullcontext():
                result = getattr(target, name)(*bound.args[1:], **bound.kwargs)
                reply = await _reply(result, message.streams, connection)
        elif message.command == "Start":
            await _call_hook(target, "started")
        else:
            running_actor.get().is_closed = True
            await _call_hook(target, "stopped")

        after = kind.encode_state(target)
        if older_version is None:
            if after == before:
                return reply, None
            check_no_field_dropped(saved, before)
        kind.check_state(target.state, after)
        return reply, msgspec.Raw(after)


@contextmanager
def _cancel_on_close(connection: Connection) -> Iterator[None]:
    """The node sends nothing during a request, so readability means EOF."""
    loop = asyncio.get_running_loop()
    descriptor = connection.socket.fileno()

    def cancel(task: asyncio.Task[Any] | None) -> None:
        loop.remove_reader(descriptor)
        if task:
            task.cancel()

    loop.add_reader(descriptor, cancel, asyncio.current_task())
    try:
        yield
    finally:
        loop.remove_reader(descriptor)


async def _to_async(values: Generator[object, Any, Any]) -> AsyncGenerator[object, None]:
    with closing(values):
        for value in values:
            yield value


async def _reply(result: Any, streams: bool, connection: Connection) -> object:
    """A stream of a plain method has its return value, and a call of a generator gets a list."""
    if inspect.isgenerator(result):
        result = _to_async(result)
    if inspect.isasyncgen(result):
        async with aclosing(result) as values:
            if not streams:
                return [value async for value in values]
            async for value in values:
                await _send_value(value, connection)
        return None

    if inspect.isawaitable(result):
        result = await result
    if not streams:
        return result
    await _send_value(result, connection)
    return None


async def _send_return(
    connection: Connection, context: ActorContext, reply: object = None, state: object = None
) -> None:
    end = {
        "reply": reply,
        "state": state,
        "timers": list(context.timers.items()),
        "delete": context.is_deleting,
        "stop": context.is_stopping,
    }
    await connection.send(MESSAGE, encode({"Return": end}))


async def _send_value(value: object, connection: Connection) -> None:
    if not await connection.send(MESSAGE, encode({"Yield": value})):
        raise asyncio.CancelledError
    await asyncio.sleep(0)  # A generator that never awaits must not starve the others.


async def _call_hook(target: object, name: str) -> None:
    result = getattr(target, name, lambda: None)()
    if inspect.isawaitable(result):
        await result
