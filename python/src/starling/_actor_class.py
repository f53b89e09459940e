"""A kind of actor: the methods of its class, and the type of its state."""

import inspect
from collections.abc import Callable
from functools import cached_property
from typing import Any, get_type_hints

import msgspec

from starling._methods import Arguments, Method, Replies
from starling._types import InvalidRequest
from starling._values import ValueType, decode, dropped_fields
from starling._wire import encode

Migration = Callable[[int, Any], object]

HOOKS = ("started", "stopped")


class ActorClass:
    """A kind of actor, which `actor` attaches to its class."""

    def __init__(
        self,
        name: str,
        cls: type,
        *,
        durable: bool,
        idle_timeout: float,
        handler_timeout: float,
        version: int,
        migrate: Migration | None,
    ) -> None:
        self.name = name
        self.cls = cls
        self.durable = durable
        self.idle_timeout = idle_timeout
        self.handler_timeout = handler_timeout
        self.version = version
        self._migrate = migrate

        self._methods = {
            name: Method(function)
            for name, function in inspect.getmembers(cls, inspect.isfunction)
            if not name.startswith("_") and name not in HOOKS and _is_method(cls, name)
        }
        self.cancellable = [name for name, method in self._methods.items() if method.is_cancellable]
        self.read_only = [name for name, method in self._methods.items() if method.is_read_only]
        if self.read_only and not durable:
            raise TypeError(
                f"`{self.read_only[0]}` is read-only, so it reads the saved state; "
                "pass `durable=True` to @starling.actor"
            )

    @cached_property
    def _state_type(self) -> ValueType:
        return ValueType(get_type_hints(self.cls).get("state", Any) if self.durable else Any)

    def check_annotations(self) -> None:
        """Evaluates the annotations, so that a wrong one fails before the first request."""
        _ = self._state_type, [method.annotations for method in self._methods.values()]

    def decode_state(self, saved: bytes) -> Any:
        return self._state_type.decode(saved)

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

    def resolve(self, request: object) -> tuple[str, Arguments]:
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

    def check_request(self, request: object) -> None:
        """Raises `TypeError` for a request that the actor would refuse."""
        try:
            self.resolve(decode(encode(request)))
        except InvalidRequest as error:
            raise TypeError(str(error)) from None

    def reply_types(self, method: str) -> Replies:
        if method not in self._methods:
            methods = ", ".join(self._methods)
            raise AttributeError(
                f"a handle to `{self.cls.__name__}` has no `{method}`, only the methods {methods}"
            )
        return self._methods[method].replies


def check_no_field_dropped(saved: bytes, reencoded: bytes) -> None:
    if dropped := dropped_fields(saved, reencoded, "state"):
        remedy = "run the newer code, or raise the actor's `version`"
        raise TypeError(f"saving would drop `{min(dropped)}`, unknown to this code; {remedy}")


def declared_actor(value: object) -> ActorClass | None:
    """Returns the kind of a class that was itself decorated with `actor`."""
    return vars(value).get("_starling_actor") if isinstance(value, type) else None


def _is_method(cls: type, name: str) -> bool:
    return not isinstance(inspect.getattr_static(cls, name), staticmethod)
