"""Inspects type annotations for the cases in which plain data does not determine a class."""

import dataclasses
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from itertools import combinations
from pathlib import PurePath
from types import UnionType
from typing import Annotated, Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from starling import _pydantic

_SENT_AS_TEXT = (date, time, timedelta, UUID, Decimal, PurePath)


class _Field(NamedTuple):
    annotation: object
    is_required: bool


def parts_of(annotation: Any) -> list[Any]:
    """Returns the types within `annotation`, except within models, which are Pydantic's matter."""
    # By identity, because unions that differ in their order are equal.
    parts: dict[int, Any] = {}
    pending = [annotation]
    while pending:
        part = pending.pop()
        if id(part) not in parts:
            parts[id(part)] = part
            pending += _children(part)
    return list(parts.values())


def _children(annotation: Any) -> list[Any]:
    origin = get_origin(annotation)
    if origin is Literal or _pydantic.is_model(annotation):
        return []
    if origin is Annotated:
        return [get_args(annotation)[0]]
    if origin is not None:
        return [origin, *get_args(annotation)]
    if not isinstance(annotation, type):
        # An alias from a `type` statement, or a `NewType`.
        names = ("__value__", "__supertype__")
        return [getattr(annotation, name) for name in names if hasattr(annotation, name)]
    # An actor's class stands for a handle, so its attributes are not data.
    return [] if hasattr(annotation, "_starling_actor") else list(_hints(annotation).values())


def _hints(cls: type) -> dict[str, Any]:
    # The decoder reports a name that is missing, if it needs the name.
    with suppress(NameError, TypeError):
        return get_type_hints(cls)
    return {}


def _fields(cls: Any) -> dict[str, _Field] | None:
    """Returns None unless `cls` is a dataclass or a model."""
    if _pydantic.is_model(cls):
        fields = cls.model_fields.items()
        return {name: _Field(field.annotation, field.is_required()) for name, field in fields}
    if not (isinstance(cls, type) and dataclasses.is_dataclass(cls)):
        return None

    hints = _hints(cls)
    missing = dataclasses.MISSING
    return {
        field.name: _Field(
            hints.get(field.name), field.default is missing and field.default_factory is missing
        )
        for field in dataclasses.fields(cls)
    }


def check_unions(parts: list[Any]) -> None:
    """Raises `TypeError` for a union in which one class would be rebuilt as another member."""
    for union in parts:
        members = get_args(union) if get_origin(union) in (Union, UnionType) else ()
        if str in members:
            _check_beside_text(members)
        for first, second in combinations(members, 2):
            if _is_ambiguous(first, second):
                names = [getattr(each, "__name__", each) for each in (first, second)]
                raise TypeError(
                    f"the data of `{names[0]}` and `{names[1]}` can be alike; "
                    "use classes that differ in a `Literal` field"
                )


def _check_beside_text(members: tuple[Any, ...]) -> None:
    """Pydantic gives any text to `str`, so no other member that is sent as text would arrive."""
    for member in members:
        # Before Python 3.11, `list[int]` passes for a class, and `issubclass` fails on it.
        is_class = isinstance(member, type) and get_origin(member) is None
        if is_class and issubclass(member, _SENT_AS_TEXT):
            raise TypeError(
                f"`{member.__name__}` is sent as text, so it would arrive as `str`; "
                "annotate only one of them, or put one in a dataclass"
            )


def _is_ambiguous(first: Any, second: Any) -> bool:
    """Pydantic prefers a dict, then the class that uses the most fields, and then the first."""
    first_fields = _fields(first)
    second_fields = _fields(second)
    if first_fields is None or second_fields is None:
        has_dict = any((get_origin(each) or each) is dict for each in (first, second))
        return has_dict and (first_fields, second_fields) != (None, None)

    return second_fields.keys() <= first_fields.keys() and all(
        field.annotation == second_fields[name].annotation
        if name in second_fields
        else not field.is_required
        for name, field in first_fields.items()
    )


def subclass_fields(parts: list[Any]) -> dict[str, str]:
    """Maps each field that a subclass adds to one of the classes to the name of that subclass."""
    return {
        name: subclass.__name__
        for cls in parts
        if (inherited := _fields(cls)) is not None
        for subclass in _descendants(cls)
        for name in (_fields(subclass) or {}).keys() - inherited.keys()
    }


def _descendants(cls: type) -> Iterator[type]:
    """Yields a class after its own subclasses."""
    subclass: type
    for subclass in cls.__subclasses__():
        yield from _descendants(subclass)
        yield subclass
