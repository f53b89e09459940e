"""Carries an exception from an actor's method to its caller, as JSON in the error's `param`."""

import json
import sys
import traceback
from contextlib import suppress
from functools import cache, reduce
from typing import Any

import msgspec

from starling._types import CallError

_MAX_DETAIL_CHARS = 4096


class ActorError(CallError):
    """An actor's method raised an exception, so its durable state is unchanged.

    The error is also an instance of that exception's class, or of its nearest base class that this
    process has imported. It has that exception's `args` and public attributes where they are JSON
    data, except for those of `CallError`. Its `__cause__` shows the actor's traceback.
    """


class RemoteTraceback(Exception):
    """The traceback in the actor's process."""


class _Details(msgspec.Struct):
    # The module and qualified name of the class and of its bases.
    classes: list[tuple[str, str]]
    attributes: dict[str, Any]
    traceback: str


def printable(value: object) -> str:
    """Like `str`, but never raises, and returns valid Unicode."""
    try:
        return str(value).encode(errors="replace").decode()
    except Exception:
        return "<unprintable>"


def pack(exception: BaseException) -> str:
    bases = [cls for cls in type(exception).__mro__ if not issubclass(cls, CallError)]
    text = printable("".join(traceback.format_exception(exception)))
    classes = [(cls.__module__, cls.__qualname__) for cls in bases]
    details = _Details(classes, _attributes(exception), text[-_MAX_DETAIL_CHARS:])
    return msgspec.json.encode(details).decode()


def _attributes(exception: BaseException) -> dict[str, Any]:
    attributes = {}
    room = _MAX_DETAIL_CHARS
    for name in dir(exception):
        if name.startswith("_") or name in ("kind", "message", "may_have_executed"):
            continue
        # A property can raise anything. Unlike msgspec, `json` refuses to turn bytes into text.
        with suppress(Exception):
            encoded = json.dumps(getattr(exception, name))
            if len(encoded) <= room:
                attributes[name] = msgspec.json.decode(encoded)
                room -= len(encoded)
    return attributes


def unpack(kind: str, message: str, param: str | None) -> CallError:
    try:
        details = msgspec.json.decode(param or "", type=_Details)
    except msgspec.DecodeError:
        return CallError(kind, message)

    error = _instantiate(details.classes, message)
    for name, value in {"args": (), **details.attributes}.items():
        with suppress(Exception):  # The attribute may be read-only.
            setattr(error, name, value)
    error.__cause__ = RemoteTraceback(details.traceback)
    return error


def _instantiate(classes: list[tuple[str, str]], message: str) -> ActorError:
    for module, name in classes:
        # A class may be missing here, or may refuse to be subclassed. Nothing is imported.
        with suppress(Exception):
            cls: Any = reduce(getattr, name.split("."), sys.modules[module])
            # The others would end the caller's loop, task or process.
            if issubclass(cls, Exception) and not issubclass(
                cls, StopIteration | StopAsyncIteration
            ):
                return _with_base(cls)("Application", message)
    return ActorError("Application", message)


@cache
def _with_base(cls: type) -> type[ActorError]:
    return type(cls.__name__, (ActorError, cls), {})
