"""Converts Pydantic's types. Pydantic is optional, and is imported only when a type needs it."""

import sys
from collections.abc import Callable
from functools import lru_cache
from typing import Any

import msgspec

# The first release that validates by field name, whatever the model's aliases.
_MIN_VERSION = (2, 11)
_MAX_REPORTED_ERRORS = 3


def is_loaded() -> bool:
    return "pydantic" in sys.modules


def is_model(cls: object) -> bool:
    # The module that defines `BaseModel` is loaded if a model exists.
    base: Any = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return base is not None and isinstance(cls, type(base)) and issubclass(cls, base)


def is_dataclass(cls: object) -> bool:
    """Returns whether Pydantic's decorator made `cls`, whose validators msgspec would skip."""
    return hasattr(cls, "__dataclass_fields__") and hasattr(cls, "__pydantic_validator__")


def dump(model: object, encode_other: Callable[[object], object]) -> object:
    """Returns a model's fields by name, as plain data. A datetime is text, to keep its offset."""

    def encode_field(value: object) -> object:
        try:
            return encode_other(value)
        except TypeError:
            return dump_scalar(value)

    # A warning about a field's type would print its value. The receiver reports the mismatch.
    fields = _class_adapter(type(model)).dump_python(
        model, by_alias=False, round_trip=True, warnings=False
    )
    kept = (bytes, bytearray, msgspec.msgpack.Ext)
    return msgspec.to_builtins(fields, builtin_types=kept, enc_hook=encode_field)


def dump_scalar(value: Any) -> object:
    """Converts a type that Pydantic knows and msgspec does not, such as a URL."""
    # Pydantic would replace a secret with asterisks, and so lose it.
    if hasattr(value, "get_secret_value"):
        return value.get_secret_value()
    try:
        return _class_adapter(type(value)).dump_python(value, mode="json")
    except (TypeError, ValueError):
        raise TypeError(f"cannot encode an object of type {type(value).__name__}") from None


def validator(annotation: Any) -> Callable[[object], Any]:
    """Returns a function that builds `annotation` from plain data, or raises `ValueError`.

    Raises:
        TypeError: Pydantic is missing, or does not support the annotation.
    """
    adapter = _class_adapter(annotation) if is_model(annotation) else _adapter(annotation)
    from pydantic import ValidationError

    def validate(value: object) -> Any:
        try:
            # Strict mode would refuse the plain form of a tuple, an enum or a datetime.
            return adapter.validate_python(value, strict=False, by_alias=True, by_name=True)
        except ValidationError as error:
            raise ValueError(_describe(error)) from None

    return validate


def schema(validate: Callable[[Any], object]) -> object:
    """Returns a result for `__get_pydantic_core_schema__`."""
    from pydantic_core import core_schema

    return core_schema.no_info_plain_validator_function(validate)


def _adapter(annotation: Any) -> Any:
    try:
        import pydantic
    except ImportError:
        raise TypeError("install `pydantic`, which supports more types") from None
    if tuple(map(int, pydantic.VERSION.split(".")[:2])) < _MIN_VERSION:
        raise TypeError(f"Pydantic {pydantic.VERSION} is too old; install 2.11 or newer")

    try:
        return pydantic.TypeAdapter(annotation)
    except pydantic.PydanticUserError as error:
        raise TypeError(error.message.partition(". ")[0]) from None


_class_adapter: Callable[[Any], Any] = lru_cache(maxsize=1024)(_adapter)


def _describe(error: Any) -> str:
    """Leaves out the rejected values, which may be prompts or secrets."""
    problems = [
        f"`{'.'.join(map(str, each['loc']))}`: {each['msg']}" if each["loc"] else each["msg"]
        for each in error.errors()[:_MAX_REPORTED_ERRORS]
    ]
    return f"Expected `{error.title}` ({'; '.join(problems)})"
