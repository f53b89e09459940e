"""The signature of an actor's method, which gives its arguments and results their types."""

import inspect
from collections import abc
from collections.abc import Callable
from functools import cached_property
from typing import Any, get_args, get_origin, get_type_hints

import msgspec

from starling._types import CallError, InvalidRequest
from starling._values import ValueType

_ITERATORS = (abc.AsyncGenerator, abc.AsyncIterable, abc.AsyncIterator, abc.Generator, abc.Iterator)

Arguments = tuple[list[Any], dict[str, Any]]


class Method:
    """Evaluates annotations on first use, so they may name classes that are defined later."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.name = function.__name__
        self._function = function
        self._signature = inspect.signature(function)
        self._parameter_types: dict[str, ValueType] = {}

        parameters = list(self._signature.parameters.values())[1:]
        is_positional = all(each.kind <= each.POSITIONAL_OR_KEYWORD for each in parameters)
        self._positional_names = [each.name for each in parameters] if is_positional else None

        # A plain decorator may hide an async method.
        can_wait = any(
            inspect.iscoroutinefunction(each) or inspect.isasyncgenfunction(each)
            for each in (function, inspect.unwrap(function))
        )
        self.is_cancellable = can_wait and not hasattr(function, "_starling_uncancellable")
        self.is_read_only = hasattr(function, "_starling_read_only")

    @cached_property
    def annotations(self) -> dict[str, Any]:
        return get_type_hints(self._function)

    def bind(self, payload: Any, is_argument_list: bool) -> Arguments:
        """Returns the arguments after `self`, with their annotated types."""
        values = payload if is_argument_list else [payload]
        # Most calls give every argument by position, and `Signature.bind` is slow.
        names = self._positional_names
        if names is not None and isinstance(values, list) and len(values) == len(names):
            return list(map(self._convert, names, values)), {}

        try:
            bound = self._bind_list(values)
        except TypeError as error:
            raise InvalidRequest(f"{self.name}: {error}") from None

        for name, value in list(bound.arguments.items())[1:]:
            match self._signature.parameters[name].kind:
                case inspect.Parameter.VAR_POSITIONAL:
                    value = tuple(self._convert(name, item) for item in value)
                case inspect.Parameter.VAR_KEYWORD:
                    value = {key: self._convert(name, item) for key, item in value.items()}
                case _:
                    value = self._convert(name, value)
            bound.arguments[name] = value
        return list(bound.args[1:]), bound.kwargs

    def _bind_list(self, arguments: Any) -> inspect.BoundArguments:
        if not isinstance(arguments, dict):
            return self._signature.bind(None, *arguments)
        args = [value for key, value in arguments.items() if isinstance(key, int)]
        kwargs = {key: value for key, value in arguments.items() if not isinstance(key, int)}
        return self._signature.bind(None, *args, **kwargs)

    def _convert(self, name: str, value: object) -> object:
        try:
            if name not in self._parameter_types:
                self._parameter_types[name] = ValueType(self.annotations.get(name, Any))
            return self._parameter_types[name].convert(value)
        except (TypeError, msgspec.ValidationError) as error:
            raise InvalidRequest(f"{self.name}: {error} (argument `{name}`)") from None

    @cached_property
    def replies(self) -> "Replies":
        """Raises `TypeError` if the result cannot be rebuilt."""
        result = self.annotations.get("return", Any)
        origin = get_origin(result) or result
        arguments = get_args(result) or (Any,)

        is_generator = inspect.isgeneratorfunction(inspect.unwrap(self._function))
        if origin in _ITERATORS or (origin is abc.Iterable and is_generator):
            return Replies(self.name, arguments[0], is_stream=True)
        if origin in (abc.Awaitable, abc.Coroutine):
            result = arguments[-1]
        elif origin is abc.Iterable:
            result = list.__class_getitem__(arguments[0])
        return Replies(self.name, result, is_stream=False)


class Replies:
    """Gives a method's replies the type that it returns or yields."""

    def __init__(self, method: str, annotation: Any, *, is_stream: bool) -> None:
        self._method = method
        self._type = ValueType(annotation)
        self._is_stream = is_stream

    def convert_result(self, reply: Any) -> Any:
        """A generator's result is the list of its items."""
        if self._is_stream and isinstance(reply, list):
            return [self.convert_item(item) for item in reply]
        return self.convert_item(reply)

    def convert_item(self, reply: object) -> Any:
        try:
            return self._type.convert(reply)
        except msgspec.ValidationError as error:
            message = f"{self._method} has run, but its reply does not fit its annotation: {error}"
            raise CallError("Internal", message) from None
