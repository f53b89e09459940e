"""Calls keyed actors, whether they are written in Python or in Rust."""

from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    Awaitable,
    Callable,
    Coroutine,
    Iterator,
)
from contextlib import aclosing
from functools import partial
from typing import Any, ParamSpec, Protocol, TypeVar, overload

from msgspec import msgpack

from starling import _pydantic
from starling._client import Call, Channel
from starling._wire import StrPath

_Actor = TypeVar("_Actor")
_Result = TypeVar("_Result")
_Parameters = ParamSpec("_Parameters")

# What a type checker takes a call on a typed handle for.
UnsentCall = Awaitable[object] | AsyncIterable[object]

# The MessagePack extension type of an `ActorRef`.
_HANDLE_EXTENSION = 1
# In seconds.
_LIST_TIMEOUT = 120.0


class ReplyTypes(Protocol):
    def convert_result(self, reply: object) -> Any: ...
    def convert_item(self, reply: object) -> Any: ...


class Interface(Protocol):
    """What a typed handle needs of a class that is decorated with `actor`."""

    name: str
    cls: type

    def reply_types(self, method: str) -> ReplyTypes: ...
    def check_request(self, request: object) -> None: ...


class ActorCall(Call):
    """A request to an actor that has not been sent.

    Await it for the method's return value, or iterate over it for the values that it yields.
    """

    def __init__(self, channel: Channel, target: dict[str, object], request: object) -> None:
        super().__init__(
            lambda: channel.unary({**target, "mode": "Call"}, request),
            lambda: channel.stream({**target, "mode": "Stream"}, request),
        )
        self._channel = channel
        self.target = target
        self.request = request

    def send(self, *value: Any) -> Any:
        """`await call.send()` sends a one-way message, and waits only until it is queued."""
        if value:  # A task is driving the call as a coroutine.
            return super().send(*value)
        self.close()
        return self._send_one_way()

    async def _send_one_way(self) -> None:
        await anext(self._channel.stream({**self.target, "mode": "Send"}, self.request), None)


class _TypedCall(ActorCall):
    def __init__(self, handle: "_TypedRef", replies: ReplyTypes, request: object) -> None:
        super().__init__(handle._channel, handle._target, request)
        self._interface = handle._interface
        # Binding `self` here would make a cycle, and delay the warning about an unsent call.
        self._unary = partial(_convert_result, self._unary, replies)
        self._stream = partial(_convert_items, self._stream, replies)

    async def _send_one_way(self) -> None:
        # No reply would inform the sender that the actor has refused the arguments.
        self._interface.check_request(self.request)
        await super()._send_one_way()


async def _convert_result(call: Callable[[], Awaitable[object]], replies: ReplyTypes) -> Any:
    return replies.convert_result(await call())


async def _convert_items(
    stream: Callable[[], AsyncGenerator[object, None]], replies: ReplyTypes
) -> AsyncGenerator[Any, None]:
    async with aclosing(stream()) as items:
        async for item in items:
            yield replies.convert_item(item)


class ActorRef:
    """An untyped handle to one actor, valid wherever the actor moves. Replies are plain data.

    A method's request has the encoding of a variant of a Rust enum:

    | Python | Rust |
    |---|---|
    | `ref.reset()` | `Reset` |
    | `ref.add(2)` | `Add(2)` |
    | `ref.swap(1, 2)` | `Swap(1, 2)` |
    | `ref.move_to(x=1, y=2)` | `MoveTo { x: 1, y: 2 }` |

    The enum needs `#[serde(rename_all = "snake_case")]`. `ref(request)` sends any other value.
    """

    def __init__(self, channel: Channel, target: dict[str, object]) -> None:
        self._channel = channel
        self._target = target

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ActorRef) and self._target == other._target

    def __hash__(self) -> int:
        return hash(tuple(self._target.values()))

    def _starling_extension(self) -> msgpack.Ext:
        address = [self._target[field] for field in ("kind", "key", "selector")]
        return msgpack.Ext(_HANDLE_EXTENSION, msgpack.encode(address))

    @classmethod
    def __get_pydantic_core_schema__(cls, *_: object) -> Any:
        return handle_schema(cls)

    def __call__(self, request: object) -> ActorCall:
        return ActorCall(self._channel, self._target, request)

    def __getattr__(self, method: str) -> Callable[..., ActorCall]:
        if method.startswith("_"):
            raise AttributeError(method)

        return lambda *args, **kwargs: self(_request(method, args, kwargs))


class _TypedRef(ActorRef):
    """A handle that stands for an instance of the actor's class, as type checkers see it."""

    def __init__(self, channel: Channel, target: dict[str, object], interface: Interface) -> None:
        super().__init__(channel, target)
        self._interface = interface

    # msgspec checks with `isinstance` that a value has its annotated class.
    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return self._interface.cls

    def __reduce__(self) -> tuple[object, ...]:
        """`copy` would otherwise make an instance of `__class__`."""
        return _bind, (self._channel, self._target, self._interface.cls)

    def __repr__(self) -> str:
        return f"<handle to {self._interface.cls.__name__} {self._target['key']!r}>"

    def __getattr__(self, method: str) -> Callable[..., ActorCall]:
        if method.startswith("_"):
            raise AttributeError(method)
        replies = self._interface.reply_types(method)
        return lambda *args, **kwargs: _TypedCall(self, replies, _request(method, args, kwargs))


def _request(method: str, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
    if not kwargs and len(args) <= 1:
        return {method: args[0]} if args else method
    # A name in bytes tells an argument list from one list or dict. Serde accepts both.
    arguments = dict([*enumerate(args), *kwargs.items()]) if kwargs else args
    return {method.encode(): arguments}


def _bind(channel: Channel, target: dict[str, object], cls: type) -> ActorRef:
    return _TypedRef(channel, target, vars(cls)["_starling_actor"])


def is_handle_type(annotation: object) -> bool:
    """Returns whether `annotation` is a class that was itself decorated with `actor`."""
    return isinstance(annotation, type) and "_starling_actor" in vars(annotation)


def as_handle(cls: type, value: object) -> ActorRef:
    """Gives a received handle the type `cls`, which is `ActorRef` or an actor's class."""
    if not isinstance(value, ActorRef):
        raise ValueError(f"Expected a handle to `{cls.__name__}`, got `{type(value).__name__}`")
    if not is_handle_type(cls):
        return value

    kind = value._target["kind"]
    if kind != vars(cls)["_starling_actor"].name:
        raise ValueError(f"Expected a handle to `{cls.__name__}`, got one of the kind `{kind}`")
    return _bind(value._channel, value._target, cls)


def handle_schema(cls: type, *_: object) -> object:
    """Lets a field of a Pydantic model hold a handle."""
    return _pydantic.schema(partial(as_handle, cls))


@overload
def get_actor(
    kind: str,
    key: str,
    *,
    select: str | None = None,
    tenant: str | None = None,
    timeout: float = 600.0,
    socket: StrPath | None = None,
) -> ActorRef: ...
@overload
def get_actor(
    kind: type[_Actor],
    key: str,
    *,
    select: str | None = None,
    tenant: str | None = None,
    timeout: float = 600.0,
    socket: StrPath | None = None,
) -> _Actor: ...
def get_actor(
    kind: str | type,
    key: str,
    *,
    select: str | None = None,
    tenant: str | None = None,
    timeout: float = 600.0,
    socket: StrPath | None = None,
) -> Any:
    """Returns a handle to the actor of `kind` with `key`, which its first request activates.

    Args:
        kind: The actor's class gives a typed handle. Type checkers take it for an instance of the
            class, and replies have the types that the methods declare. The kind's name gives an
            `ActorRef`, whose replies are plain data.
        select: Place the actor on a node with matching labels, such as `zone=north`. All callers of
            a key must use the same selector.
        tenant: The tenant of the requests, instead of the inherited one.
        timeout: Seconds allowed for a whole call. Inside a handler, its deadline applies too.
    """
    if not (isinstance(kind, str) or is_handle_type(kind)):
        raise TypeError("an actor's kind must be a string, or a class with @starling.actor")
    if not isinstance(key, str):
        raise TypeError("an actor's key must be a string")

    name = kind if isinstance(kind, str) else vars(kind)["_starling_actor"].name
    target: dict[str, object] = {"type": "Actor", "kind": name, "key": key, "selector": select}
    channel = Channel(timeout, socket, tenant, partial(decode_handle, socket=socket))
    return ActorRef(channel, target) if isinstance(kind, str) else _bind(channel, target, kind)


async def send(call: UnsentCall) -> None:
    """Sends a one-way message, as in `await send(counter.add(2))`. Returns once it is queued."""
    await unsent(call).send()


def unsent(call: UnsentCall) -> ActorCall:
    """Rejects `self.tick()`, which to a type checker looks like a call on a typed handle."""
    if isinstance(call, ActorCall):
        return call
    if isinstance(call, Coroutine):
        call.close()
    raise TypeError("pass a call on a handle, such as `starling.myself(self).tick()`")


@overload
def as_async(  # type: ignore[overload-overlap]
    method: Callable[_Parameters, Iterator[_Result]],
) -> Callable[_Parameters, AsyncGenerator[_Result, None]]: ...
@overload
def as_async(
    method: Callable[_Parameters, _Result],
) -> Callable[_Parameters, Coroutine[Any, Any, _Result]]: ...
def as_async(method: Callable[..., Any]) -> Callable[..., Any]:
    """Declares that a plain `def` is asynchronous on a typed handle. Only affects type checkers.

    For example, `await as_async(counter.reset)()`. An `async def` method does not need it.
    """
    return method


async def list_actors(kind: str, *, socket: StrPath | None = None) -> list[dict[str, Any]]:
    """Lists the actors of `kind` that are active or have saved state, without activating any.

    Each has `key`, `host`, `queued`, `running`, `state_bytes` and `next_reminder` (Unix time).
    """
    actors = Channel(_LIST_TIMEOUT, socket).stream({"type": "ListActors"}, kind)
    return [actor async for actor in actors]


def decode_handle(code: int, data: memoryview, socket: StrPath | None = None) -> object:
    if code != _HANDLE_EXTENSION:
        return msgpack.Ext(code, bytes(data))
    kind, key, selector = msgpack.decode(data)
    return get_actor(kind, key, select=selector, socket=socket)
