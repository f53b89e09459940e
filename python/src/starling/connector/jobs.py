"""Limits and timeouts of the node's save and load jobs."""

import math

from .client import Session, logger

MAX_JOBS = 1024
DEFAULT_TIMEOUT_SECONDS = 5.0
# Added to the timeout for every pending block, so that a busy node does not look frozen.
SECONDS_PER_BLOCK = 0.01
# Follows a timeout. If the engine itself was stalled, the node's reply may still be unread.
GRACE_SECONDS = 0.5
# A killed node's socket can close slightly before the GPU driver has stopped its copies.
RELEASE_DELAY_SECONDS = 1.0


class JobTimer:
    """Decides when to give up on a job, and when its blocks can be reused after that."""

    def __init__(self, session: Session, timeout_seconds: float, backlog: int, now: float) -> None:
        """`backlog` counts the blocks of all pending jobs, including this one."""
        self._session = session
        self._timeout_seconds = timeout_seconds
        self._deadline = now + timeout_seconds + backlog * SECONDS_PER_BLOCK
        self._is_overdue = False
        self._release_at = math.inf

    def keep_alive(self, now: float) -> None:
        """The job waits for another worker, and the node is alive."""
        self._deadline = max(self._deadline, now + self._timeout_seconds)
        self._is_overdue = False

    def check_abandoned(self, now: float) -> bool:
        """Returns whether the job's session has ended. A timeout aborts the session."""
        if self._session.is_active and now >= self._deadline:
            if self._is_overdue:
                logger.warning("Starling: the node timed out; serving without it until it responds")
                self._session.abort()
            self._is_overdue = True
            self._deadline = now + min(GRACE_SECONDS, self._timeout_seconds)
        return not self._session.is_active

    def may_still_write(self, now: float) -> bool:
        """A frozen node may resume an abandoned load until it has closed the connection."""
        if self._session.closed:
            self._release_at = min(self._release_at, now + RELEASE_DELAY_SECONDS)
        return now < self._release_at
