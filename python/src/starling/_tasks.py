"""Follows the asyncio tasks that an actor's method creates."""

import asyncio
from collections.abc import Coroutine
from contextvars import ContextVar
from typing import Any
from weakref import ref

# A task may start its own successor forever.
_MAX_ANCESTORS = 32

# The tasks that lead from a method to the running code, or None outside an actor. The references
# are weak, because asyncio reports a task's exception only once the task is freed.
_ancestry: ContextVar[tuple[ref[Any], ...] | None] = ContextVar("ancestry", default=None)


def follow_child_tasks() -> None:
    """Applies to the tasks that the current one creates, and to theirs. Others are unaffected."""
    _ancestry.set(())
    loop = asyncio.get_running_loop()
    previous = loop.get_task_factory()
    if not isinstance(previous, _TaskFactory):
        loop.set_task_factory(_TaskFactory(previous))


def is_in_background() -> bool:
    """Returns whether a method has started the running code, but is not waiting for it."""
    return not all(_is_awaited(task()) for task in _ancestry.get() or ())


def _is_awaited(task: asyncio.Task[Any] | None) -> bool:
    """Every way of waiting adds a done callback, which asyncio has no public way to read."""
    for callback, _ in getattr(task, "_callbacks", None) or ():
        function = getattr(callback, "func", callback)
        wakes_task = isinstance(getattr(function, "__self__", None), asyncio.Task)
        # Such as `gather`, `wait_for` and task groups, unlike the application's own bookkeeping.
        is_combinator = str(getattr(function, "__module__", "")).startswith(("asyncio.", "anyio."))
        if wakes_task or is_combinator:
            return True
    return False


class _TaskFactory:
    def __init__(self, previous: Any) -> None:
        self._create = previous or _create_task

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        if _ancestry.get() is None or not asyncio.iscoroutine(coroutine):
            return self._create(loop, coroutine, **options)

        task = self._create(loop, _run_child(coroutine), **options)
        # A task that is canceled before its first step never awaits `coroutine`.
        task.add_done_callback(lambda _: coroutine.close())
        return task


def _create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
    return asyncio.Task(coroutine, loop=loop, **options)


async def _run_child(coroutine: Coroutine[Any, Any, Any]) -> Any:
    ancestors = (*(_ancestry.get() or ()), ref(asyncio.current_task()))
    _ancestry.set(ancestors[-_MAX_ANCESTORS:])
    try:
        return await coroutine
    except (SystemExit, KeyboardInterrupt) as error:
        # asyncio lets these two stop the event loop, and every actor with it.
        raise RuntimeError(f"a task of an actor raised {error!r}") from error
