"""Holds the instances of an actor class, and runs the requests that the node sends them."""

import asyncio
import inspect
from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing, closing, nullcontext
from functools import partial
from typing import Any, Literal

import msgspec

from starling._actor_class import ActorClass, check_no_field_dropped
from starling._actor_socket import ActorSocket
from starling._actors import ActorContext, running_actor
from starling._calls import send_actor_error
from starling._client import InboundCall, renew_deadline, set_inbound
from starling._tasks import follow_child_tasks
from starling._types import CallError
from starling._values import decode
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
    command: Literal["Start", "Handle", "Read", "Stop", "Abort"]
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

    def construct(self, kind: ActorClass) -> None:
        self.object = kind.cls()
        self.initial_state = kind.encode_state(self.object)
        if kind.durable:
            kind.check_state(self.object.state, self.initial_state)


class _TurnState:
    """Gives an object the node's state for one command, and finds what the command changes."""

    def __init__(self, kind: ActorClass, instance: _Instance, message: _Message) -> None:
        self._kind = kind
        self._object = instance.object

        # The node decides whether the previous request counts, so its copy replaces the object's.
        is_saved = message.state != _NIL
        self._saved = bytes(message.state) if is_saved else instance.initial_state
        # Once set, the node's copy may differ from `_before`, even if the object's does not.
        self._is_replaced = False
        if is_saved and message.older_version is not None:
            self._saved = kind.migrate(message.older_version, self._saved)
            self._is_replaced = True

        if kind.durable:
            self._object.state = kind.decode_state(self._saved)
        self._before = kind.encode_state(self._object)

    def is_changed(self) -> bool:
        return self._kind.encode_state(self._object) != self._before

    def take_change(self) -> msgspec.Raw | None:
        """Returns the state that must replace the node's copy."""
        after = self._kind.encode_state(self._object)
        if not self._is_replaced:
            if after == self._before:
                return None
            check_no_field_dropped(self._saved, self._before)

        self._kind.check_state(self._object.state, after)
        self._is_replaced = True
        return msgspec.Raw(after)


class ActorHost:
    """Lives as long as one registration with the node."""

    def __init__(self, actor_class: ActorClass) -> None:
        self._class = actor_class
        self._instances: dict[int, _Instance] = {}

    async def serve(self, connection: Connection) -> None:
        """Runs one command after another until the socket closes."""
        follow_child_tasks()
        socket = ActorSocket(connection)
        with closing(connection):
            while True:
                try:
                    message = _DECODER.decode(await connection.receive())
                except CallError:
                    return
                context = ActorContext(self._class.name, message.key, _class=self._class)
                running_actor.set(context)
                set_inbound(message.call)

                try:
                    await _send_return(connection, context, *await self._run(message, socket))
                except asyncio.CancelledError:
                    # Unless the method awaited a canceled task, the socket has closed.
                    error = {"kind": "Internal", "message": "the method was canceled"}
                    await connection.send(ERROR, encode(error))
                except BaseException as exception:
                    # `SystemExit` would otherwise stop the event loop, and every actor with it.
                    await send_actor_error(connection, self._class.name, exception)

    async def _run(
        self, message: _Message, socket: ActorSocket
    ) -> tuple[object, msgspec.Raw | None]:
        """Returns the reply, and the durable state if it has changed."""
        if message.command == "Abort":
            aborted = self._instances.pop(message.instance, None)
            if aborted and aborted.task:
                aborted.task.cancel()
            return None, None
        if message.command == "Read":
            return await self._read(message, socket), None

        if message.command == "Start":
            self._instances[message.instance] = _Instance(message.selector)
        instance = self._instances[message.instance]
        context = running_actor.get()
        context.select = instance.select
        async with instance.lock:
            instance.task = asyncio.current_task()
            try:
                if message.command == "Stop":
                    del self._instances[message.instance]
                return await self._run_turn(instance, message, socket)
            finally:
                instance.task = None
                context.is_closed = True
                # A task that outlives the method keeps its context, and must not keep the states.
                context._save = None
                await socket.wait_for_checkpoints()

    async def _run_turn(
        self, instance: _Instance, message: _Message, socket: ActorSocket
    ) -> tuple[object, msgspec.Raw | None]:
        if message.command == "Start":
            instance.construct(self._class)
        state = _TurnState(self._class, instance, message)
        context = running_actor.get()
        if self._class.durable:
            context._save = partial(_checkpoint, context, state, socket)

        reply = None
        if message.command == "Handle":
            reply = await self._call_method(instance.object, message, socket)
        elif message.command == "Start":
            await _call_hook(instance.object, "started")
        else:
            context.is_closed = True
            await _call_hook(instance.object, "stopped")
        return reply, state.take_change()

    async def _read(self, message: _Message, socket: ActorSocket) -> object:
        """Runs a method on an object of its own, which shares nothing with the running one."""
        instance = _Instance(message.selector)
        context = running_actor.get()
        context.select = instance.select
        instance.construct(self._class)
        # A timer that the constructor sets is meant for an activation.
        context.timers.clear()
        context.is_read_only = True

        state = _TurnState(self._class, instance, message)
        reply = await self._call_method(instance.object, message, socket)
        if state.is_changed():
            raise RuntimeError("a read-only method changed `self.state`; nothing was saved")
        return reply

    async def _call_method(self, target: object, message: _Message, socket: ActorSocket) -> object:
        name, (args, kwargs) = self._class.resolve(decode(message.request))
        with socket.cancel_on_close() if name in self._class.cancellable else nullcontext():
            result = getattr(target, name)(*args, **kwargs)
            return await _reply(result, message.streams, socket)


async def _checkpoint(context: ActorContext, state: _TurnState, socket: ActorSocket) -> None:
    changes = {"state": state.take_change(), "timers": list(context.timers.items())}
    payload = encode({"Checkpoint": changes})
    context.timers.clear()
    renew_deadline(decode(await socket.send_checkpoint(payload)))


async def _to_async(values: Generator[object, Any, Any]) -> AsyncGenerator[object, None]:
    with closing(values):
        for value in values:
            yield value


async def _reply(result: Any, streams: bool, socket: ActorSocket) -> object:
    """A stream of a plain method has its return value, and a call of a generator gets a list."""
    if inspect.isgenerator(result):
        result = _to_async(result)
    if inspect.isasyncgen(result):
        async with aclosing(result) as values:
            if not streams:
                return [value async for value in values]
            async for value in values:
                await socket.send_item(value)
        return None

    if inspect.isawaitable(result):
        result = await result
    if not streams:
        return result
    await socket.send_item(result)
    return None


async def _send_return(
    connection: Connection, context: ActorContext, reply: object = None, state: object = None
) -> None:
    end = {
        "reply": reply,
        "changes": {"state": state, "timers": list(context.timers.items())},
        "delete": context.is_deleting,
        "stop": context.is_stopping,
    }
    await connection.send(MESSAGE, encode({"Return": end}))


async def _call_hook(target: object, name: str) -> None:
    result = getattr(target, name, lambda: None)()
    if inspect.isawaitable(result):
        await result
