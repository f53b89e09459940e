"""Calls keyed actors, whether they are written in Python or in Rust."""

from collections.abc import Callable
from typing import Any

from starling._client import Call, Channel
from starling._wire import StrPath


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

    async def send(self) -> None:
        """Sends the request as a one-way message, and waits only until it is queued."""
        await anext(self._channel.stream({**self.target, "mode": "Send"}, self.request), None)


class ActorRef:
    """A handle to one actor, valid wherever the actor moves.

    A method's request has the encoding of a variant of a Rust enum:

    | Python | Rust |
    |---|---|
    | `ref.reset()` | `Reset` |
    | `ref.add(2)` | `Add(2)` |
    | `ref.move_to(x=1, y=2)` | `MoveTo { x: 1, y: 2 }` |

    The enum needs `#[serde(rename_all = "snake_case")]`. `ref(request)` sends any other value.
    """

    def __init__(self, channel: Channel, target: dict[str, object]) -> None:
        self._channel = channel
        self._target = target

    def __call__(self, request: object) -> ActorCall:
        return ActorCall(self._channel, self._target, request)

    def __getattr__(self, method: str) -> Callable[..., ActorCall]:
        if method.startswith("_"):
            raise AttributeError(method)

        def build(*args: Any, **kwargs: Any) -> ActorCall:
            if len(args) + bool(kwargs) > 1:
                raise TypeError(f"{method} takes either one positional argument or keywords")
            return self({method: args[0] if args else kwargs} if args or kwargs else method)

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
    return ActorRef(Channel(timeout, socket, tenant), target)
