"""Prefill and decode workers whose simulated engines keep their caches on emulated GPUs."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from .client import Completion
from .cluster import Cluster
from .cuda_emulator import CudaEmulator
from .kv_connector import FORCED_OUTPUT, SimulatedVllm, Worker, connector_flags
from .process import wait_until

TRANSFER_THREADS = "kv-direct"
NUM_GPUS = 16


@dataclass
class WorkerSpec:
    role: str
    num_ranks: int = 2
    engine_flags: Sequence[object] = ()
    node_flags: Sequence[object] = ()
    # Overrides the emulator's variables for both processes, or only for the node.
    env: Mapping[str, str] = field(default_factory=dict)
    node_env: Mapping[str, str] = field(default_factory=dict)


class GpuDeployment:
    """Each rank gets a GPU of its own."""

    def __init__(
        self,
        cluster: Cluster,
        emulator: CudaEmulator,
        specs: Sequence[WorkerSpec],
        *engine_flags: object,
    ) -> None:
        self.emulator = emulator
        self.gateway = cluster.up("--role", "router,gateway")
        self.workers: list[Worker] = []

        first_gpu = 0
        for index, spec in enumerate(specs):
            socket = cluster.dir / f"{index}.sock"
            env = {**emulator.env(gpus=NUM_GPUS), **spec.env}
            flags = ["--device", "cuda", "--first-gpu", first_gpu, *connector_flags(socket, 2)]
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
        """Waits until each decode worker has opened `path` from each prefill worker."""

        def is_open(source: Worker, target: Worker) -> bool:
            line = f"opened direct KV path peer={source.node.worker} path={path}"
            return line in target.node.log()

        pairs = [(source, target) for source in self.prefill for target in self.decode]
        wait_until(lambda: all(is_open(*pair) for pair in pairs), f"{path} paths")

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
        name = "starling_transfer_bytes_total"
        return sum(worker.node.metric(name, transport=path) for worker in self.decode)
