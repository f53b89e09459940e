"""The decorator that turns a class into a kind of keyed actor."""

import inspect
import secrets
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, TypeVar, get_type_hints

import msgspec

from starling._actor_client import ActorCall, ActorRef, decode_handle, get_actor
from starling._model_client import ModelClient
from starling._types import InvalidRequest
from starling._wire import encode

_Class = TypeVar("_Class", bound=type)
_Function = TypeVar("_Function", bound=Callable[..., Any])
_Migration = Callable[[int, Any], object]

HOOKS = ("started", "stopped")
# The node recognizes a generated timer name by this.
_UNNAMED_PREFIX = "starling/unnamed/"

decode = msgspec.msgpack.Decoder(ext_hook=decode_handle).decode


@dataclass
class ActorContext:
    """An actor's access to itself. Timers, `stop` and `delete` apply if the method succeeds."""

    kind: str
    key: str
    select: str | None = None
    timers: dict[str, tuple[int, object] | None] = field(default_factory=dict, repr=False)
    is_stopping: bool = False
    is_deleting: bool = False
    is_closed: bool = False

    @property
    def myself(self) -> ActorRef:
        """A handle for `send` and `send_after`. Awaiting a call to it fails as a call cycle."""
        return get_actor(self.kind, self.key, select=self.select)

    def model(self, name: str) -> ModelClient:
        """Returns a client for a model, with this actor's key as its session."""
        return ModelClient(name, session=self.key)

    def send_after(self, seconds: float, call: ActorCall, *, name: str | None = None) -> str:
        """Sends this actor a request later, as in `send_after(5, context.myself.tick())`.

        Returns the timer's name. It replaces a pending timer of that name.

        A durable actor's timer is saved with its state, and is delivered until the method succeeds.
        Any other timer keeps its actor active, but is lost when the actor stops or moves.
        """
        call.close()
        self._check_running("send_after")
        if (call.target["kind"], call.target["key"]) != (self.kind, self.key):
            raise ValueError("a timer can only call its own actor; use `context.myself`")

        name = name or _UNNAMED_PREFIX + secrets.token_hex(8)
        self.timers[name] = (max(int(seconds * 1000), 0), msgspec.Raw(encode(call.request)))
        return name

    def cancel_timer(self, name: str) -> None:
        """Cancels a timer, unless it has fired."""
        self._check_running("cancel_timer")
        self.timers[name] = None

    def delete(self) -> None:
        """Erases the saved state and timers, and stops the actor after the current request."""
        self._check_running("delete")
        self.is_deleting = True

    def stop(self) -> None:
        """Stops the actor after the current request. Its next request activates it again."""
        self._check_running("stop")
        self.is_stopping = True

    def _check_running(self, method: str) -> None:
        if self.is_closed:
            raise RuntimeError(
                f"call `{method}` in a request, not in `stopped` or in a task that outlives one"
            )


running_actor: ContextVar[ActorContext] = ContextVar("running_actor")


def current_actor() -> ActorContext:
    """Returns the context of the actor whose constructor or method is running."""
    try:
        return running_actor.get()
    except LookupError:
        raise RuntimeError("no actor is running") from None


def uncancellable(method: _Function) -> _Function:
    """Lets an actor's method finish, and its state be saved, after its caller has gone."""
    method._starling_uncancellable = True  # type: ignore[attr-defined]
    return method


class Method:
    """Binds a request's payload to a method's parameters, and converts it to their types."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.name = function.__name__
        self._signature = inspect.signature(function)
        self._types = get_type_hints(function)

        # A plain decorator may hide an async method.
        can_wait = any(
            inspect.iscoroutinefunction(each) or inspect.isasyncgenfunction(each)
            for each in (function, inspect.unwrap(function))
        )
        self.is_cancellable = can_wait and not hasattr(function, "_starling_uncancellable")

    def bind(self, payload: Any, is_argument_list: bool) -> inspect.BoundArguments:
        """The first of the bound arguments stands for `self`."""
        try:
            bound = self._bind_list(payload if is_argument_list else [payload])
            for name, value in list(bound.arguments.items())[1:]:
                bound.arguments[name] = self._convert(name, value)
        except (TypeError, msgspec.ValidationError) as error:
            raise InvalidRequest(f"{self.name}: {error}") from None
        return bound

    def _bind_list(self, arguments: Any) -> inspect.BoundArguments:
        if not isinstance(arguments, dict):
            return self._signature.bind(None, *arguments)
        args = [value for key, value in arguments.items() if isinstance(key, int)]
        kwargs = {key: value for key, value in arguments.items() if not isinstance(key, int)}
        return self._signature.bind(None, *args, **kwargs)

    def _convert(self, name: str, value: Any) -> object:
        annotation = self._types.get(name, Any)
        match self._signature.parameters[name].kind:
            case inspect.Parameter.VAR_POSITIONAL:
                return tuple(msgspec.convert(item, annotation) for item in value)
            case inspect.Parameter.VAR_KEYWORD:
                return {key: msgspec.convert(item, annotation) for key, item in value.items()}
            case _:
                return msgspec.convert(value, annotation)


class ActorClass:
    """A kind of actor, which `actor` attaches to its class."""

    def __init__(
        self,
        name: str,
        cls: type,
        *,
        durable: bool,
        idle_timeout: float,
        version: int,
        migrate: _Migration | None,
    ) -> None:
        self.name = name
        self.cls = cls
        self.durable = durable
        self.idle_timeout = idle_timeout
        self.version = version
        self._migrate = migrate
        state_type = get_type_hints(cls).get("state", Any) if durable else Any
        self.decode_state = msgspec.msgpack.Decoder(state_type, ext_hook=decode_handle).decode

        self._methods = {
            name: Method(function)
            for name, function in inspect.getmembers(cls, inspect.isfunction)
            if not name.startswith("_") and name not in HOOKS and _is_method(cls, name)
        }
        self.cancellable = [name for name, method in self._methods.items() if method.is_cancellable]

    def migrate(self, version: int, saved: bytes) -> bytes:
        return encode(self._migrate(version, decode(saved))) if self._migrate else saved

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

    def resolve(self, request: object) -> tuple[str, inspect.BoundArguments]:
        """Returns the name and the arguments of the method that `request` stands for."""
        if isinstance(request, dict) and len(request) == 1:
            name, payload = next(iter(request.items()))
            is_argument_list = isinstance(name, bytes)
            name = name.decode(errors="replace") if is_argument_list else name
        else:
            name, payload, is_argument_list = request, [], True

        if not isinstance(name, str) or name not in self._methods:
            raise InvalidRequest(f"the request must name a method: {', '.join(self._methods)}")
        return name, self._methods[name].bind(payload, is_argument_list)


def check_no_field_dropped(saved: bytes, reencoded: bytes) -> None:
    if saved != reencoded and (
        dropped := {*_fields(decode(saved))} - {*_fields(decode(reencoded))}
    ):
        remedy = "run the newer code, or raise the actor's `version`"
        raise TypeError(f"saving would drop `{min(dropped)}`, unknown to this code; {remedy}")


def _fields(value: object, path: str = "state") -> Iterator[str]:
    """Leaves out positions in lists, because a set has no fixed order."""
    yield path
    if isinstance(value, list):
        for item in value:
            yield from _fields(item, path)
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from _fields(item, f"{path}.{name}")


def actor(
    kind: str,
    *,
    durable: bool = False,
    idle_timeout: float = 600.0,
    version: int = 0,
    migrate: _Migration | None = None,
) -> Callable[[_Class], _Class]:
    """Declares a kind of keyed actor. Each key gets an instance, which runs one method at a time.

    Callers reach the public methods. Their annotations validate requests, and they may be
    generators. An async method is canceled when its caller leaves; see `uncancellable`. The methods
    `started` and `stopped`, if any, run before the first request and after the last.

    Args:
        durable: Save `self.state` in the node's `--actor-store` after each request that changes it,
            and restore it when the key is activated. Annotate `state` in the class body unless it
            is plain JSON data.
        idle_timeout: Seconds without requests after which an instance stops.
        version: The schema version of the state. Raise it to remove, rename or reinterpret a field.
            A state of a higher version is refused.
        migrate: Takes a lower version and its state as plain data, and returns the new state.
    """
    if not 0 < idle_timeout < 2**32:
        raise ValueError("idle_timeout must be a positive number of seconds")

    def register(cls: _Class) -> _Class:
        declared = ActorClass(
            kind, cls, durable=durable, idle_timeout=idle_timeout, version=version, migrate=migrate
        )
        cls._starling_actor = declared  # type: ignore[attr-defined]
        return cls

    return register


def declared_actor(value: object) -> ActorClass | None:
    """Returns the kind of a class that was itself decorated with `actor`."""
    return vars(value).get("_starling_actor") if isinstance(value, type) else None


def _is_method(cls: type, name: str) -> bool:
    return not isinstance(inspect.getattr_static(cls, name), staticmethod)
