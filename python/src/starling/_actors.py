"""The decorators that turn a class into a kind of keyed actor, and an actor's access to itself."""

import secrets
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, field, is_dataclass
from typing import Any, TypeVar

import msgspec

from starling._actor_class import ActorClass, Migration
from starling._actor_client import ActorRef, UnsentCall, get_actor, handle_schema, unsent
from starling._model_client import ModelClient
from starling._wire import encode

_Actor = TypeVar("_Actor")
_Class = TypeVar("_Class", bound=type)
_Function = TypeVar("_Function", bound=Callable[..., Any])

# The node recognizes a generated timer name by this.
_UNNAMED_PREFIX = "starling/unnamed/"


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
    is_read_only: bool = False
    _class: ActorClass | None = field(default=None, repr=False)
    _save: Callable[[], Awaitable[None]] | None = field(default=None, repr=False)

    @property
    def myself(self) -> ActorRef:
        """An untyped handle to this actor; see `starling.myself`."""
        return get_actor(self.kind, self.key, select=self.select)

    def model(self, name: str) -> ModelClient:
        """Returns a client for a model, with this actor's key as its session."""
        return ModelClient(name, session=self.key)

    def send_after(self, seconds: float, call: UnsentCall, *, name: str | None = None) -> str:
        """Sends this actor a request later, as in `send_after(5, context.myself.tick())`.

        Returns the timer's name. It replaces a pending timer of that name.

        A durable actor's timer is saved with its state, and is delivered until the method succeeds.
        Any other timer keeps its actor active, but is lost when the actor stops or moves.
        """
        call = unsent(call)
        call.close()
        self._check_running("send_after")
        if (call.target["kind"], call.target["key"]) != (self.kind, self.key):
            raise ValueError("a timer can only call its own actor; use `context.myself`")
        request = msgspec.Raw(encode(call.request))
        # A reminder that its actor refuses would be delivered forever.
        if self._class:
            self._class.check_request(request)

        name = name or _UNNAMED_PREFIX + secrets.token_hex(8)
        self.timers[name] = (max(int(seconds * 1000), 0), request)
        return name

    def cancel_timer(self, name: str) -> None:
        """Cancels a timer, unless it has fired."""
        self._check_running("cancel_timer")
        self.timers[name] = None

    async def checkpoint(self) -> None:
        """Saves `self.state` and the timers now, while the method goes on.

        After an exception, a cancellation or a crash, the actor has the state of its last
        checkpoint. Read-only methods see it at once, and `handler_timeout` starts again.

        Raises:
            CallError: The save failed, so the request fails too, even if the method catches this.
        """
        self._check_running("checkpoint")
        if self._save is None:
            raise RuntimeError("only a durable actor has checkpoints; pass `durable=True`")
        await self._save()

    def delete(self) -> None:
        """Erases the saved state and timers, and stops the actor after the current request."""
        self._check_running("delete")
        self.is_deleting = True

    def stop(self) -> None:
        """Stops the actor after the current request. Its next request activates it again."""
        self._check_running("stop")
        self.is_stopping = True

    def _check_running(self, method: str) -> None:
        if self.is_read_only:
            raise RuntimeError(f"a read-only method cannot call `{method}`")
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


def myself(instance: _Actor) -> _Actor:
    """Returns a typed handle to the running actor, as in `myself(self).tick()`.

    It is for `send`, `send_after` and other actors. Awaiting a call to it fails as a call cycle.
    """
    context = current_actor()
    return get_actor(type(instance), context.key, select=context.select)


def read_only(method: _Function) -> _Function:
    """Lets a durable actor's method be called while another method runs.

    Each call gets a new instance of the class, with the state of the last finished request or
    checkpoint. `started` does not run for it. A call that changes `self.state` fails.
    """
    method._starling_read_only = True  # type: ignore[attr-defined]
    return method


def uncancellable(method: _Function) -> _Function:
    """Lets an actor's method finish, and its state be saved, after its caller has gone."""
    method._starling_uncancellable = True  # type: ignore[attr-defined]
    return method


def actor(
    kind: str,
    *,
    durable: bool = False,
    idle_timeout: float = 600.0,
    handler_timeout: float = 600.0,
    version: int = 0,
    migrate: Migration | None = None,
) -> Callable[[_Class], _Class]:
    """Declares a kind of keyed actor. Each key gets an instance, which runs one method at a time.

    Callers reach the public methods. Their annotations validate requests and give values their
    types, and they may be generators. An async method is canceled when its caller leaves; see
    `uncancellable`. The methods `started` and `stopped`, if any, run before the first request and
    after the last. In an annotation, the class stands for a typed handle.

    Args:
        durable: Save `self.state` in the node's `--actor-store` after each request that changes it,
            and restore it when the key is activated. Annotate `state` in the class body unless it
            is plain JSON data.
        idle_timeout: Seconds without requests after which an instance stops.
        handler_timeout: Seconds that a method may run without a checkpoint.
        version: The schema version of the state. Raise it to remove, rename or reinterpret a field.
            A state of a higher version is refused.
        migrate: Takes a lower version and its state as plain data, and returns the new state.
    """
    for name, seconds in [("idle_timeout", idle_timeout), ("handler_timeout", handler_timeout)]:
        if not 0 < seconds < 2**32:
            raise ValueError(f"{name} must be a positive number of seconds")

    def register(cls: _Class) -> _Class:
        members: Any = cls
        members._starling_actor = ActorClass(
            kind,
            cls,
            durable=durable,
            idle_timeout=idle_timeout,
            handler_timeout=handler_timeout,
            version=version,
            migrate=migrate,
        )
        # A class that is data as well keeps its schema.
        if not is_dataclass(members) and not hasattr(cls, "__get_pydantic_core_schema__"):
            members.__get_pydantic_core_schema__ = classmethod(handle_schema)
        return cls

    return register
