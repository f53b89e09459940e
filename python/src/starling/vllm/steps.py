"""Numbers the engine's steps, and infers from a request's tokens in flight which have completed.

A step's output can reach the scheduler before the GPU has finished the step. Each job therefore
names a step, and the node waits for the GPU event that the workers recorded after it. A load names
the latest step, because an earlier one may still write to blocks that an aborted request has freed.
vLLM frees those only once the step's output has arrived, and thus its event has been recorded.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from vllm.v1.request import Request

# Far above vLLM's limit, which grows with the pipeline stages and --async-scheduling-depth.
MAX_STEPS_IN_FLIGHT = 64


class StepLog:
    def __init__(self) -> None:
        # The number of the last step that scheduled any token, from 1.
        self.latest = 0
        # The last step whose output is known to have arrived.
        self.completed = 0
        # The scheduled tokens of each later step by request, newest first.
        self._unconfirmed: deque[tuple[int, Mapping[str, int]]] = deque()
        # A request of the latest step.
        self._witness: Request | None = None

    @property
    def is_running(self) -> bool:
        """Whether the output of a step has yet to arrive."""
        return self._witness is not None and self._witness.num_in_flight_tokens > 0

    def add(self, num_scheduled_tokens: Mapping[str, int], witness: Request | None) -> None:
        self.latest += 1
        self._witness = witness
        self._unconfirmed.appendleft((self.latest, num_scheduled_tokens))
        if len(self._unconfirmed) > MAX_STEPS_IN_FLIGHT:
            self.completed, _ = self._unconfirmed.pop()

    def confirm(self, request: Request) -> None:
        """Advances `completed` to the last step whose tokens `request` no longer has in flight."""
        num_tokens: int = request.num_in_flight_tokens
        for position, (number, scheduled) in enumerate(self._unconfirmed):
            num_tokens -= scheduled.get(request.request_id, 0)
            if num_tokens < 0:
                self.completed = number
                while len(self._unconfirmed) > position:
                    self._unconfirmed.pop()
                return
