"""Calls keyed actors, whether they are written in Python or in Rust."""

from collections.abc import Callable
from functools import partial
from typing import Any

from msgspec import msgpack

from starling._client import Call, Channel
from starling._wire import StrPath

# The MessagePack extension type of an `ActorRef`.
_HANDLE_EXTENSION = 1
# In seconds.
_LIST_TIMEOUT = 120.0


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


class ActorRef:
    """A handle to one actor, valid wherever the actor moves.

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

    def __call__(self, request: object) -> ActorCall:
        return ActorCall(self._channel, self._target, request)

    def __getattr__(self, method: str) -> Callable[..., ActorCall]:
        if method.startswith("_"):
            raise AttributeError(method)

        def build(*args: Any, **kwargs: Any) -> ActorCall:
            if not kwargs and len(args) <= 1:
                return self({method: args[0]} if args else method)
            # A name in bytes tells an argument list from one list or dict. Serde accepts both.
            arguments = dict([*enumerate(args), *kwargs.items()]) if kwargs else args
            return self({method.encode(): arguments})

        return build


def get_actor(
    kind: str,
    key: str,
    *,
    select: str | None = None,
    tenant: str | None = None,
    timeout: float = 600.0,
    socket: StrPath | None = None,
) -> ActorRef:
    """Returns a handle to the actor of `kind` with `key`, which its first request activates.

    Args:
        select: Place the actor on a node with matching labels, such as `zone=north`. All callers of
            a key must use the same selector.
        tenant: The tenant of the requests, instead of the inherited one.
        timeout: Seconds allowed for a whole call. Inside a handler, its deadline applies too.
    """
    if not isinstance(kind, str) or not isinstance(key, str):
        raise TypeError("an actor's kind and key must be strings")
    target: dict[str, object] = {"type": "Actor", "kind": kind, "key": key, "selector": select}
    return ActorRef(Channel(timeout, socket, tenant, partial(decode_handle, socket=socket)), target)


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
