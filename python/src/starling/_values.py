"""Rebuilds typed values from plain MessagePack.

Only the receiver's annotation selects a class. A message names none, so it cannot make a process
import or construct anything else, and Rust reads it as it is.
"""

from collections.abc import Callable, Iterator
from functools import lru_cache
from pathlib import PurePath
from typing import Any, get_origin

import msgspec

from starling import _pydantic
from starling._actor_client import as_handle, decode_handle, is_handle_type
from starling._annotations import check_unions, parts_of, subclass_fields
from starling._wire import encode

decode = msgspec.msgpack.Decoder(ext_hook=decode_handle).decode


class ValueType:
    """Builds the values of one annotation, and raises `msgspec.ValidationError` for other data.

    msgspec does the work, and hands each model to Pydantic. Pydantic takes the whole of an
    annotation that msgspec does not support, such as a union of classes.
    """

    def __init__(self, annotation: Any) -> None:
        """Raises `TypeError` if the annotation's values cannot be rebuilt."""
        self._annotation = annotation
        parts = parts_of(annotation)
        self._subclass_fields = subclass_fields(parts)

        self._decoder = None
        reason = "it has a Pydantic dataclass"
        if not any(map(_pydantic.is_dataclass, parts)):
            try:
                self._decoder = msgspec.msgpack.Decoder(
                    annotation, ext_hook=decode_handle, dec_hook=_build_custom
                )
                return
            except TypeError as error:
                reason = str(error)

        try:
            check_unions(parts)
            self._validate = _pydantic.validator(annotation)
        except TypeError as error:
            raise TypeError(f"cannot rebuild `{annotation}`: {error} (msgspec: {reason})") from None

    def decode(self, encoded: bytes) -> Any:
        """Ignores unknown fields."""
        return self._decoder.decode(encoded) if self._decoder else self._build(decode(encoded))

    def convert(self, plain: object) -> Any:
        """Ignores unknown fields too, unless they show that the sender had a subclass."""
        if self._annotation is Any:
            return plain
        value = self._build(plain)
        if self._subclass_fields:
            self._check_no_subclass(plain, value)
        return value

    def _build(self, plain: object) -> Any:
        if self._decoder:
            return msgspec.convert(plain, self._annotation, dec_hook=_build_custom)
        try:
            return self._validate(plain)
        except ValueError as error:
            raise msgspec.ValidationError(str(error)) from None

    def _check_no_subclass(self, plain: object, value: object) -> None:
        for path in sorted(dropped_fields(encode(plain), encode(value), "$")):
            if subclass := self._subclass_fields.get(path.rpartition(".")[2]):
                raise msgspec.ValidationError(
                    f"`{path}` belongs to the subclass `{subclass}`, and would be lost; "
                    "name that class in the annotation, with a union"
                )


def _build_custom(annotation: Any, value: Any) -> object:
    """msgspec calls this for a class that it does not know, and checks the result's class."""
    if _pydantic.is_model(annotation):
        return _validator(annotation)(value)
    if is_handle_type(annotation):
        return as_handle(annotation, value)

    cls = get_origin(annotation) or annotation
    if isinstance(value, cls):
        return value
    if issubclass(cls, PurePath) and isinstance(value, str):
        return cls(value)
    return _validator(annotation)(value) if _pydantic.is_loaded() else value


_validator: Callable[[Any], Callable[[object], Any]] = lru_cache(1024)(_pydantic.validator)


def dropped_fields(original: bytes, reencoded: bytes, root: str) -> set[str]:
    """Returns the paths of the fields that only `original` has."""
    if original == reencoded:
        return set()
    return {*_fields(decode(original), root)} - {*_fields(decode(reencoded), root)}


def _fields(value: object, path: str) -> Iterator[str]:
    """Leaves out positions in lists, because a set has no fixed order."""
    yield path
    if isinstance(value, list):
        for item in value:
            yield from _fields(item, path)
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from _fields(item, f"{path}.{name}")
