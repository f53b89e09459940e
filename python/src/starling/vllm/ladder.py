"""The levels that the connector steps down, so that a failure costs features but no request.

An exception in a hook stops vLLM, so the scheduler's hooks run through `Ladder`. A step down ends
the session with the node. That revokes all jobs, and the next hello names the new level.
"""

from __future__ import annotations

import contextlib
import enum
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from starling.connector.client import Message, NodeClient, logger

from .scheduler import ConnectorScheduler, LoadResults

if TYPE_CHECKING:
    from vllm.v1.request import Request

Result = TypeVar("Result")
Default = TypeVar("Default")


class Level(enum.IntEnum):
    """The node's `ConnectorLevel` has the same names."""

    NO_CONNECTOR = 0
    # Can be chosen only at the start, because vLLM fixes a connector's class.
    ENGINE_TIER = 1
    PLAIN_SAVES = 2
    WRITE_BACK = 3

    def __str__(self) -> str:
        return self.name.lower().replace("_", "-")


_reported_errors: deque[Exception] = deque(maxlen=1)


def report_error(error: Exception) -> None:
    """Steps down to plain saves, at which the node sends no resumed requests. Any thread may."""
    _reported_errors.append(error)


def describe_error(error: Exception) -> str:
    """Leaves out the message, which can quote a request. Every node sees the result."""
    logger.error("Starling: a hook of the connector failed", exc_info=error)
    return f"a hook of the connector raised {type(error).__name__}; see the engine's log"


class Ladder:
    """Holds the level, and calls the scheduler so that none of its errors reaches vLLM."""

    def __init__(self) -> None:
        # Replaced whole, because the client's thread reads it.
        self._position: tuple[Level, str | None] = (Level.WRITE_BACK, None)
        self.client: NodeClient | None = None
        self.scheduler: ConnectorScheduler | None = None
        # vLLM holds these requests back until their load's end is reported, which must happen once.
        # A scheduler that has raised an error may have lost track of them.
        self._loading: set[str] = set()
        self._revoked: set[str] = set()

    @property
    def level(self) -> Level:
        return self._position[0]

    @property
    def reason(self) -> str | None:
        return self._position[1]

    def describe(self, cache: Message | None) -> Message:
        """Returns the node's `EngineStatus`."""
        level, reason = self._position
        if level < Level.PLAIN_SAVES or cache is None:
            return {str(level): reason}
        writes_back = level == Level.WRITE_BACK
        return {"cache": {**cache, "writes_back": writes_back, "step_down_reason": reason}}

    def start_at(self, level: Level, reason: str | None) -> None:
        """Sets the first level to report to the node. Without a reason, it is no step down."""
        self._position = (level, reason)

    def step_down(self, level: Level, reason: str) -> None:
        if (level, False) >= (self.level, self.reason is None):
            return
        logger.warning("Starling: the connector steps down to %s: %s", level, reason)
        self._position = (level, reason)
        self.end_session()

        # A load keeps its own reference to its pages, so its request can start over at once.
        self._revoked |= self._loading
        self._loading.clear()
        if self.scheduler is None:
            return
        if level == Level.PLAIN_SAVES:
            self.call(ConnectorScheduler.stop_write_back, None)
        else:
            with contextlib.suppress(Exception):  # `step` drops a scheduler that keeps failing.
                self.scheduler.abandon()

    def end_session(self) -> None:
        if self.client is not None and self.client.session is not None:
            self.client.session.abort()

    def call(
        self, hook: Callable[..., Result], default: Default, *args: object
    ) -> Result | Default:
        """Returns `hook(scheduler, *args)`, or `default` if there is no scheduler or that fails."""
        if self.scheduler is None:
            return default
        try:
            return hook(self.scheduler, *args)
        except Exception as error:
            self._fail(error)
            return default

    def _fail(self, error: Exception) -> None:
        if self.level >= Level.PLAIN_SAVES:
            below = Level.PLAIN_SAVES if self.level == Level.WRITE_BACK else Level.NO_CONNECTOR
            self.step_down(below, describe_error(error))

    def on_blocks_allocated(self, request: Request, num_external_tokens: int) -> None:
        if num_external_tokens > 0:
            self._loading.add(request.request_id)
        self.call(ConnectorScheduler.on_blocks_allocated, None, request, num_external_tokens)

    def step(self, run: Callable[[ConnectorScheduler], LoadResults]) -> LoadResults:
        """`run` calls the scheduler's `step`. Returns the loads not yet reported to vLLM."""
        if _reported_errors:
            self.step_down(Level.PLAIN_SAVES, describe_error(_reported_errors.pop()))

        was_abandoned = self.level == Level.NO_CONNECTOR
        results = self.call(run, None)
        if results is None:
            results = LoadResults()
            if was_abandoned:
                # Its pages stay held, because the node may still write to them.
                self.scheduler = None

        if results.finished_requests or self._revoked:
            results.finished_requests = self._end_loads(results.finished_requests)
            results.failed_requests &= results.finished_requests
            results.finished_requests |= self._revoked
            results.failed_requests |= self._revoked
            self._revoked = set()
        return results

    def on_step_output(self) -> set[str] | None:
        loaded = self.call(ConnectorScheduler.on_step_output, None)
        return loaded and self._end_loads(loaded)

    def _end_loads(self, request_ids: set[str]) -> set[str]:
        ended = request_ids & self._loading
        self._loading -= ended
        return ended

    @property
    def needs_step(self) -> bool:
        return self.call(lambda it: it.needs_step, False) or bool(self._revoked)
