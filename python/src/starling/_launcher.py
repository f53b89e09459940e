"""Starts and stops workers on nodes that have `--worker-profiles`."""

from starling._client import Channel
from starling._wire import StrPath

# In seconds, for the requests to the launchers.
_CALL_TIMEOUT = 30.0


async def start_worker(
    profile: str, *, select: str | None = None, wait: float = 1900.0, socket: StrPath | None = None
) -> str:
    """Starts a worker on the node with the most room for `profile`, and returns its node name.

    Args:
        select: Consider only nodes with matching labels, such as `zone=north,!spot`.
        wait: Seconds to wait for the worker to be ready. With 0, returns once its process runs.

    Raises:
        CallError: `NotFound` if no such node has the profile, `Overloaded` if none has room, and
            `Unavailable` if the worker failed to start.
    """
    command = {"Start": {"profile": profile, "selector": select, "wait_ms": int(wait * 1000)}}
    report = await Channel(wait + _CALL_TIMEOUT, socket).unary({"type": "Launcher"}, command)
    return str(report["started"]["node"])


async def stop_worker(node: str, *, socket: StrPath | None = None) -> None:
    """Has a worker that was started from a profile drain and exit. Does not wait for that."""
    await Channel(_CALL_TIMEOUT, socket).unary({"type": "Launcher"}, {"Stop": node})
