"""The decorator that turns a class into a kind of keyed actor."""

import inspect
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, TypeVar, get_type_hints

import msgspec

from starling._actor_client import ActorCall, ActorRef, get_actor
from starling._model_client import ModelClient
from starling._types import InvalidRequest
from starling._wire import encode

_Class = TypeVar("_Class", bound=type)

HOOKS = ("started", "stopped")


@dataclass
class ActorContext:
    """An actor's access to itself. Timers and `stop` take effect if the method succeeds."""

    kind: str
    key: str
    timers: list[tuple[int, object]] = field(default_factory=list, repr=False)
    is_stopping: bool = False

    @property
    def myself(self) -> ActorRef:
        """A handle for `send` and `send_after`. Awaiting a call to it would wait for this one."""
        return get_actor(self.kind, self.key)

    def model(self, name: str) -> ModelClient:
        """Returns a client for a model, with this actor's key as its session."""
        return ModelClient(name, session=self.key)

    def send_after(self, seconds: float, call: ActorCall) -> None:
        """Sends this actor a request later, as in `send_after(5, context.myself.tick())`.

        A pending timer keeps the actor active, but is lost when the actor stops or moves.
        """
        if (call.target["kind"], call.target["key"]) != (self.kind, self.key):
            raise ValueError("a timer can only call its own actor; use `context.myself`")
        self.timers.append((max(int(seconds * 1000), 0), call.request))

    def stop(self) -> None:
        """Stops the actor after the current request. Its next request activates it again."""
        self.is_stopping = True


running_actor: ContextVar[ActorContext] = ContextVar("running_actor")


def current_actor() -> ActorContext:
    """Returns the context of the actor whose constructor or method is running."""
    try:
        return running_actor.get()
    except LookupError:
        raise RuntimeError("no actor is running") from None


class Method:
    """Binds a request's payload to a method's parameters, and converts it to their types."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.name = function.__name__
        self._signature = inspect.signature(function)
        self._types = get_type_hints(function)

        _, *parameters = self._signature.parameters.values()
        positional = [p.name for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD]
        is_keyword_only = all(p.kind is p.KEYWORD_ONLY for p in parameters)
        if not is_keyword_only and not len(positional) == len(parameters) == 1:
            rule = "must take one parameter, or only keywords as in `(self, *, a, b)`"
            raise TypeError(f"{function.__qualname__} {rule}; prefix a helper's name with `_`")
        self._positional = positional[0] if positional else None

    def bind(self, payload: list[Any]) -> dict[str, Any]:
        """`payload` is empty for a request without arguments."""
        if payload and self._positional:
            arguments = {self._positional: payload[0]}
            # `f(x=1)` and `f({"x": 1})` are the same request.
            is_keyword = isinstance(payload[0], dict) and payload[0].keys() == {self._positional}
            if is_keyword and self._positional not in self._types:
                remedy = "pass it by position, or annotate it if it is a dict"
                raise InvalidRequest(
                    f"{self.name}: `{self._positional}` is not a keyword; {remedy}"
                )
        else:
            arguments = payload[0] if payload else {}
        try:
            if not (payload and self._positional):
                self._signature.bind(None, **arguments)
            return {
                name: msgspec.convert(value, self._types[name]) if name in self._types else value
                for name, value in arguments.items()
            }
        except (TypeError, msgspec.ValidationError) as error:
            raise InvalidRequest(f"{self.name}: {error}") from None


class ActorClass:
    """A kind of actor, which `actor` attaches to its class."""

    def __init__(self, name: str, cls: type, durable: bool, idle_timeout: float) -> None:
        self.name = name
        self.cls = cls
        self.durable = durable
        self.idle_timeout = idle_timeout
        state_type = get_type_hints(cls).get("state", Any) if durable else Any
        self.decode_state = msgspec.msgpack.Decoder(state_type).decode

        self._methods = {
            name: Method(function)
            for name, function in inspect.getmembers(cls, inspect.isfunction)
            if not name.startswith("_") and name not in HOOKS and _is_method(cls, name)
        }

    def encode_state(self, target: Any) -> bytes:
        if not self.durable:
            return b""
        # The node takes None for the constructor's state.
        if getattr(target, "state", None) is None:
            raise TypeError("a durable actor needs a `self.state` that is not None")
        return encode(target.state)

    def check_state(self, state: object, encoded: bytes) -> None:
        """Rejects a state that the next request would see changed, or could not read."""
        remedy = (
            "it must match an annotation `state: TYPE` in the class body, or be plain JSON data"
        )
        try:
            restored = self.decode_state(encoded)
        except msgspec.DecodeError as error:
            raise TypeError(f"`self.state` cannot be restored ({error}); {remedy}") from None
        # NaN differs from itself.
        if restored != state and repr(restored) != repr(state):
            raise TypeError(f"`self.state` would be restored with other types; {remedy}")

    def resolve(self, request: object) -> tuple[str, dict[str, Any]]:
        """Returns the name and the arguments of the method that `request` stands for."""
        if isinstance(request, dict) and len(request) == 1:
            name, *payload = next(iter(request.items()))
        else:
            name, payload = request, []
        if not isinstance(name, str) or name not in self._methods:
            raise InvalidRequest(f"the request must name a method: {', '.join(self._methods)}")
        return name, self._methods[name].bind(payload)


def actor(
    kind: str, *, durable: bool = False, idle_timeout: float = 600.0
) -> Callable[[_Class], _Class]:
    """Declares a kind of keyed actor. Each key gets an instance, which runs one method at a time.

    Callers reach the public methods. A method takes one parameter or only keywords, whose
    annotations validate requests, and may be an async generator. The methods `started` and
    `stopped`, if any, run before the first request and after the last.

    Args:
        durable: Save `self.state` in the node's `--actor-store` after each request that changes it,
            and restore it when the key is activated. Annotate `state` in the class body unless it
            is plain JSON data.
        idle_timeout: Seconds without requests after which an instance stops.
    """
    if not 0 < idle_timeout < 2**32:
        raise ValueError("idle_timeout must be a positive number of seconds")

    def register(cls: _Class) -> _Class:
        cls._starling_actor = ActorClass(kind, cls, durable, idle_timeout)  # type: ignore[attr-defined]
        return cls

    return register


def declared_actor(value: object) -> ActorClass | None:
    """Returns the kind of a class that was itself decorated with `actor`."""
    return vars(value).get("_starling_actor") if isinstance(value, type) else None


def _is_method(cls: type, name: str) -> bool:
    return not isinstance(inspect.getattr_static(cls, name), staticmethod)
