"""Prefill and decode workers whose simulated engines keep their caches on emulated GPUs."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from .client import Completion
from .cluster import Cluster
from .cuda_emulator import CudaEmulator
from .kv_connector import (
    FORCED_OUTPUT,
    SimulatedVllm,
    Worker,
    connector_flags,
    prompt_tokens,
    random_prompt,
)
from .process import WAIT_TIMEOUT_S, wait_until

TRANSFER_THREADS = "kv-direct"
NUM_GPUS = 16
# Long enough for the router to consider a remote prefill.
MIN_REMOTE_PREFILL_TOKENS = 257


@dataclass
class WorkerSpec:
    role: str
    num_ranks: int = 2
    engine_flags: Sequence[object] = ()
    node_flags: Sequence[object] = ()
    # Overrides the emulator's variables for both processes, or only for the node.
    env: Mapping[str, str] = field(default_factory=dict)
    node_env: Mapping[str, str] = field(default_factory=dict)
    # Whether the cache is exported as file descriptors, or else through CUDA IPC.
    is_extensible: bool = False


class GpuDeployment:
    """Each rank gets a GPU of its own."""

    def __init__(
        self,
        cluster: Cluster,
        emulator: CudaEmulator,
        specs: Sequence[WorkerSpec],
        *engine_flags: object,
        connector_timeout_s: float = WAIT_TIMEOUT_S,
    ) -> None:
        self.emulator = emulator
        # Nodes scrape KV usage once a second, so the router could take an idle worker for full.
        self.gateway = cluster.up("--role", "router,gateway", "--queue-kv-percent", 0)
        self._warm_up: Mapping[str, float] = Counter()
        self.workers: list[Worker] = []

        first_gpu = 0
        for index, spec in enumerate(specs):
            socket = cluster.dir / f"{index}.sock"
            env = {**emulator.env(gpus=NUM_GPUS), **spec.env}
            if spec.is_extensible:
                env["EXTENSIBLE_CACHE"] = str(socket)
            flags = ["--device", "cuda", "--first-gpu", first_gpu]
            flags += connector_flags(socket, connector_timeout_s)
            if spec.role == "decode":
                # By default, disaggregation pays even if the machine's load distorts a calibration.
                flags += ["--prefill-seconds-per-token", 0.002]
            flags += ["--tensor-parallel-size", spec.num_ranks, *engine_flags, *spec.engine_flags]
            engine = cluster.start(SimulatedVllm, *flags, env=env, wait=False)

            flags = ["--role", "worker", "--worker-role", spec.role, *spec.node_flags]
            flags += [*engine.node_flags, "--kv-connector-socket", socket]
            node = cluster.join(self.gateway, *flags, env=env | dict(spec.node_env), wait=False)
            self.workers.append(Worker(engine, node))
            first_gpu += spec.num_ranks

        roles = list(zip(self.workers, specs, strict=True))
        self.prefill = [worker for worker, spec in roles if spec.role == "prefill"]
        self.decode = [worker for worker, spec in roles if spec.role == "decode"]
        self.wait_routable()

    def wait_routable(self) -> None:
        for worker in self.workers:
            worker.engine.wait_ready()
            worker.node.wait_ready()
            wait_until(lambda w=worker: w.node.metric("starling_kv_connector_up"), "the connector")

        def num_routable() -> int:
            rows = self.gateway.cli_json("instances")
            return sum(row["kind"] == "worker" and row["routable"] == "yes" for row in rows)

        wait_until(lambda: num_routable() == len(self.workers), "all workers")

    def wait_for_paths(self, path: str = "direct-ipc") -> None:
        """Waits until `path` is open, and the router uses it."""
        self.wait_until_open(path)
        self.wait_for_router(path)

    def wait_until_open(self, path: str = "direct-ipc") -> None:
        """Waits until each decode worker has opened `path` from each prefill worker."""

        def is_open(source: Worker, target: Worker) -> bool:
            line = f"opened direct KV path peer={source.node.worker} path={path}"
            return line in target.node.log()

        pairs = [(source, target) for source in self.prefill for target in self.decode]
        wait_until(lambda: all(is_open(*pair) for pair in pairs), f"{path} paths")

    def wait_for_router(
        self, path: str | None, num_tokens: int = MIN_REMOTE_PREFILL_TOKENS
    ) -> None:
        """Sends prompts until one is routed over `path`: a direct one, `staged`, or none at all.

        `transferred_bytes`, `loaded_tokens` and `num_loads` start again from zero.
        """

        def planned_path() -> str | None:
            self.complete(random_prompt(time.monotonic_ns(), num_tokens))
            [row] = self.gateway.cli_json("requests", "--last", "1")["requests"]
            return row["kv_transfer"] and (row["kv_transfer"]["path"] or "staged")

        wait_until(lambda: planned_path() == path, f"the router to choose {path}")
        for worker in self.workers:
            worker.wait_idle()
        self._warm_up = self._totals()

    def complete(self, prompt: list[int], max_tokens: int = 2, **params: object) -> Completion:
        return self.gateway.complete(prompt, max_tokens=max_tokens, **FORCED_OUTPUT, **params)

    def counters(self, worker: Worker, thread: str | None = None) -> Counter[str]:
        """Returns the driver counters of a worker's node."""
        return self.emulator.counters(worker.node.child.pid, thread)

    def simulated(self, name: str) -> float:
        """Sums a metric that only a simulated engine has over all workers."""
        return sum(worker.engine.metric(f"simulated:{name}") for worker in self.workers)

    def assert_no_wrong_bytes(self) -> None:
        assert self.simulated("wrong_loaded_bytes_total") == 0
        assert self.simulated("wrong_tokens_total") == 0

    def transferred_bytes(self, path: str) -> float:
        return self._totals()[path] - self._warm_up[path]

    def loaded_tokens(self) -> float:
        return self._totals()["tokens"] - self._warm_up["tokens"]

    def num_loads(self) -> float:
        return self._totals()["loads"] - self._warm_up["loads"]

    def _totals(self) -> dict[str, float]:
        totals = {"loads": self.simulated("loads_total")}
        totals["tokens"] = sum(
            prompt_tokens(worker.engine, "external_kv_transfer") for worker in self.decode
        )
        for path in ("direct-ipc", "direct-ucx", "ucx"):
            name = "starling_transfer_bytes_total"
            totals[path] = sum(worker.node.metric(name, transport=path) for worker in self.decode)
        return totals
