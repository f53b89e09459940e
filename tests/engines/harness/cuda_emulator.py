"""Builds, configures and observes the CUDA driver emulator of `kv/cuda/emulator`.

emulator = CudaEmulator(cluster.dir / "cuda")
node = cluster.up(..., env=emulator.env(machine="a"))
emulator.inject(node.child.pid, "cuMemAlloc_v2", error=OUT_OF_MEMORY, times=1)
assert emulator.counters(node.child.pid)["d2h_bytes"] == 0
"""

import functools
import mmap
import os
import struct
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from .paths import ROOT

# Values of CUresult.
INVALID_VALUE = 1
OUT_OF_MEMORY = 2
INVALID_CONTEXT = 201
PEER_ACCESS_UNSUPPORTED = 217
INVALID_HANDLE = 400
NOT_READY = 600
ILLEGAL_ADDRESS = 700
NOT_SUPPORTED = 801
UNKNOWN = 999

_COUNTER = struct.Struct("q120s")
_FAULT = struct.Struct("qqqq96s")
_FAULT_ID = struct.Struct("q")


@functools.cache
def build() -> Path:
    """Builds the emulator if necessary, and returns the directory of its libraries."""
    directory = ROOT / "target/cuda-emulator"
    subprocess.run([ROOT / "scripts/build_cuda_emulator.sh", directory], check=True)
    return directory


@dataclass(frozen=True)
class Fault:
    """Affects `times` occurrences of `target`, or all if it is -1, once `after` have passed.

    `target` is a driver function, `stall`, or one of `fail`, `corrupt`, `drop`, `hang` and `mark`
    with an optional suffix `_d2d`, `_d2h`, `_h2d` or `_large`.
    """

    target: str
    error: int = UNKNOWN
    after: int = 0
    times: int = -1

    def __str__(self) -> str:
        return f"{self.target}:{self.error}:{self.after}:{self.times}"


class CudaEmulator:
    """Controls the processes that were started with `env`."""

    def __init__(self, state_dir: Path) -> None:
        self.state_dir = state_dir
        state_dir.mkdir(parents=True, exist_ok=True)

    def env(self, *, faults: Sequence[Fault] = (), **settings: str | int) -> dict[str, str]:
        """Returns the variables to add. `peer_access=False` sets CUDA_EMULATOR_PEER_ACCESS=0."""
        search_path = filter(None, [str(build()), os.environ.get("LD_LIBRARY_PATH")])
        env = {
            "LD_LIBRARY_PATH": ":".join(search_path),
            "CUDA_EMULATOR_STATE_DIR": str(self.state_dir),
            "CUDA_EMULATOR_FAULTS": ",".join(map(str, faults)),
        }
        for name, value in settings.items():
            text = value if isinstance(value, str) else str(int(value))
            env[f"CUDA_EMULATOR_{name.upper()}"] = text
        return env

    def counters(self, pid: int, thread: str | None = None) -> Counter[str]:
        """Returns the counters of a running or dead process, which must have loaded the driver.

        With `thread`, sums the threads whose names start with it, and omits the `live_` gauges.
        """
        if thread is None:
            return self._read_counters(pid).get(None, Counter())

        by_thread = self.counters_by_thread(pid).items()
        return sum((each for name, each in by_thread if name.startswith(thread)), Counter())

    def counters_by_thread(self, pid: int) -> dict[str, Counter[str]]:
        """Linux truncates the name of a thread to 15 bytes."""
        return {name: each for name, each in self._read_counters(pid).items() if name is not None}

    def inject(
        self, pid: int, target: str, error: int = UNKNOWN, after: int = 0, times: int = -1
    ) -> None:
        """Adds a `Fault` to a process that has loaded the driver."""
        with self._map_faults(pid) as faults:
            for offset in range(0, len(faults), _FAULT.size):
                if _FAULT_ID.unpack_from(faults, offset) == (0,):
                    _FAULT.pack_into(faults, offset, 0, error, after, times, target.encode())
                    faults[offset : offset + _FAULT_ID.size] = _FAULT_ID.pack(time.monotonic_ns())
                    return
        raise RuntimeError(f"process {pid} has too many faults; clear them first")

    def clear(self, pid: int) -> None:
        """Removes all faults of a process, which also resumes its stalled streams."""
        with self._map_faults(pid) as faults:
            for offset in range(0, len(faults), _FAULT.size):
                _FAULT_ID.pack_into(faults, offset, 0)

    def _read_counters(self, pid: int) -> dict[str | None, Counter[str]]:
        """Returns the counters by thread name, and those of the whole process under None."""
        by_thread: dict[str | None, Counter[str]] = {}
        for value, key in _COUNTER.iter_unpack((self.state_dir / f"{pid}.counters").read_bytes()):
            if key[0] == 0:
                break
            name, separator, thread = key.rstrip(b"\0").decode(errors="replace").partition("@")
            by_thread.setdefault(thread if separator else None, Counter())[name] = value
        return by_thread

    @contextmanager
    def _map_faults(self, pid: int) -> Iterator[mmap.mmap]:
        with (self.state_dir / f"{pid}.faults").open("r+b") as file:
            with mmap.mmap(file.fileno(), 0) as faults:
                yield faults
