"""Child processes, port allocation and polling."""

import contextlib
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

START_TIMEOUT_S = 900
WAIT_TIMEOUT_S = 120
PORT_RANGE_SIZE = 8
LOG_TAIL_LINES = 60

_port_locks: dict[int, socket.socket] = {}


def wait_until(
    condition: Callable[[], T | None], what: str = "a condition", timeout: float = WAIT_TIMEOUT_S
) -> T:
    """Polls `condition` and returns its first truthy result."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout} s for {what}")
        time.sleep(0.1)
    return result


def free_port() -> int:
    """Reserves consecutive ports, one for each data-parallel rank, and returns the first.

    The ports lie below the ephemeral range, so no outgoing connection takes one while its server
    restarts. An abstract Unix socket locks them against concurrent test runs.
    """
    for first in range(20000, 32000, PORT_RANGE_SIZE):
        lock = socket.socket(socket.AF_UNIX)
        try:
            lock.bind(f"\0starling-test-port-{first}")
            for port in range(first, first + PORT_RANGE_SIZE):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            lock.close()
            continue
        _port_locks[first] = lock
        return first
    raise OSError("no free port")


def release_port(first: int) -> None:
    _port_locks.pop(first).close()


class Process:
    """A process group whose output goes to a log file. `env` extends this process's environment."""

    # Results of `free_port` that the process's cluster releases when it ends.
    reserved_ports: Sequence[int] = ()

    def __init__(self, command: Sequence[object], env: Mapping[str, str], log_file: Path) -> None:
        self.command = [str(argument) for argument in command]
        self.env = dict(env)
        self.log_file = log_file
        self.spawn()

    def spawn(self) -> None:
        with self.log_file.open("ab") as log:
            self._log_offset = log.tell()
            self.child = subprocess.Popen(
                self.command,
                env={**os.environ, **self.env},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def log(self) -> str:
        """Returns the output since the latest start."""
        return self.log_file.read_bytes()[self._log_offset :].decode(errors="replace")

    def log_tail(self) -> str:
        return "\n".join(self.log_file.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:])

    def is_running(self) -> bool:
        return self.child.poll() is None

    def is_ready(self) -> bool:
        return True

    def wait_ready(self) -> None:
        name = self.log_file.stem
        wait_until(lambda: not self.is_running() or self.is_ready(), name, START_TIMEOUT_S)
        assert self.is_running(), f"{name} exited with {self.child.returncode}"

    def freeze(self) -> None:
        self._signal_group(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal_group(signal.SIGCONT)

    def kill(self) -> None:
        self._signal_group(signal.SIGKILL)
        self.child.wait(WAIT_TIMEOUT_S)

    def terminate(self, timeout: float = WAIT_TIMEOUT_S) -> int:
        """Sends SIGTERM to the group's leader and returns its exit status."""
        self.child.terminate()
        return self.child.wait(timeout)

    def restart(self, wait: bool = True) -> None:
        """Kills the group and runs the same command, on the same ports."""
        self.kill()
        self.spawn()
        if wait:
            self.wait_ready()

    def close(self) -> None:
        """Stops the group, giving it time to stop its children and unlink shared memory."""
        self.resume()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.terminate(timeout=10)
        self.kill()

    def _signal_group(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.child.pid, number)
