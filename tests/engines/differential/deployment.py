"""Two nodes and their engines, and the event loop that runs the engines."""

import re
import selectors
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from harness import Cluster, Node

from .engine import EngineFactory, write_checkpoint
from .server import EngineServer
from .settings import DeploymentSettings

TIMEOUT_S = 60
# An engine that waits for a node polls at most this slowly.
MAX_POLL_INTERVAL_S = 0.02
SMALL_HOST_CACHE_BLOCKS = 40
LARGE_HOST_CACHE_BLOCKS = 1024

# What only a node can count, as the start of a Prometheus sample.
NODE_COUNTERS = {
    "disk reads": r'starling_kv_tier_fetched_blocks_total\{.*tier="disk"',
    "hand-offs": r'starling_worker_remote_kv_requests_total\{.*"remote_prefill".*"complete"',
    "peer pulls": r'starling_worker_remote_kv_requests_total\{.*"pull".*"complete"',
    "migrations": r'starling_gateway_migrations_total\{outcome="migrated"',
    "corrupt blocks": r"starling_kv_tier_errors_total",
    "corrupt transfers": r'starling_transfer_leases_closed_total\{.*outcome="corrupt"',
}
HELD_RESOURCES = r"^starling_(?:kv_connector_blocks_pinned|transfer_leases_open)\S* (?!0$).*"


@dataclass
class Worker:
    role: str
    engine: EngineServer
    node: Node


class Deployment:
    """The first node is also the gateway and the router."""

    def __init__(self, cluster: Cluster, settings: DeploymentSettings) -> None:
        self.settings = settings
        self.counts: Counter[str] = Counter()
        self.selector = selectors.DefaultSelector()
        self.workers: list[Worker] = []
        # Whether the gateway is known to have both workers.
        self.is_routable = False
        self._cluster = cluster
        self._poll_interval = 0.0

        write_checkpoint(settings.model, cluster.dir / "model")
        factory = EngineFactory(settings.model, cluster.dir / "model")
        for name, role in zip("ab", settings.roles, strict=True):
            engine = EngineServer(factory, self.selector, cluster.dir / f"{name}.sock")
            self.workers.append(Worker(role, engine, self._start_node(name, role, engine)))

    @property
    def gateway(self) -> Node:
        return self.workers[0].node

    def _start_node(self, name: str, role: str, engine: EngineServer) -> Node:
        settings, directory = self.settings, self._cluster.dir
        is_small = settings.is_host_cache_small
        num_blocks = SMALL_HOST_CACHE_BLOCKS if is_small else LARGE_HOST_CACHE_BLOCKS
        num_layers = sum(layer.kind in ("full", "mla") for layer in settings.model.layers)

        flags = ["--engine", "vllm", "--engine-url", engine.url, "--model", directory / "model"]
        flags += ["--label", "revision=1", "--worker-role", role]
        flags += ["--kv-connector-socket", directory / f"{name}.sock"]
        flags += ["--kv-host-size", num_blocks * num_layers * settings.model.page_elements * 4]
        # Routers index a worker's host cache only if it has an event source, even a silent one.
        flags += ["--kv-events-endpoint", "tcp://127.0.0.1:1"]
        if settings.has_disk:
            flags += ["--kv-disk-dir", directory / name, "--kv-disk-size", "64MiB"]

        if self.workers:
            return self._cluster.join(self.gateway, *flags, wait=False)
        # The router must pass on all requests, so that they overflow the engines' caches.
        flags += ["--policy", "round-robin", "--planner", "off"]
        flags += ["--queue-kv-percent", 0, "--queue-prefill-steps", 0]
        return self._cluster.up(*flags, wait=False)

    def poll(self, timeout: float) -> bool:
        """Handles ready sockets without running the engines. Returns whether there were any."""
        events = self.selector.select(timeout)
        for key, _ in events:
            key.data()
        return bool(events)

    def step(self) -> None:
        """Runs one step of each engine, then waits for the nodes if neither has anything to do."""
        is_busy = any([worker.engine.step() for worker in self.workers])
        longer = min(2 * self._poll_interval + 0.0005, MAX_POLL_INTERVAL_S)
        self._poll_interval = 0 if is_busy else longer
        if self.poll(self._poll_interval):
            self._poll_interval = 0

    def run_until(self, condition: Callable[[], object], what: str, pause: float = 0) -> None:
        """`pause` slows the engines down, for whatever takes real time."""
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            assert time.monotonic() < deadline, f"waited {TIMEOUT_S} s for {what}"
            self.step()
            if pause:
                self.poll_until(lambda: False, pause)

    def poll_until(self, condition: Callable[[], object], timeout: float) -> None:
        """Lets the nodes catch up while the engines stand still."""
        deadline = time.monotonic() + timeout
        while not condition() and (remaining := deadline - time.monotonic()) > 0:
            self.poll(remaining)

    def run_until_registered(self) -> None:
        def is_registered() -> bool:
            for worker in self.workers:
                assert worker.node.is_running(), f"{worker.node.name} has exited"
            return all(worker.engine.relay.is_registered for worker in self.workers)

        self.run_until(is_registered, "the connectors to register")

    def run_until_checked(self) -> None:
        """A node checks only its first engine, because all engines share this process."""

        def has_passed(node: Node) -> bool:
            log = node.log()
            assert not (failure := re.search("self-check failed.*", log)), failure[0]
            return "self-check passed" in log

        for worker in self.workers:
            self.run_until(lambda node=worker.node: has_passed(node), "the self-check")

    def run_until_idle(self) -> None:
        """Fails if an engine keeps a block after its last request."""
        engines = [worker.engine for worker in self.workers]

        def is_idle() -> bool:
            return not any(
                each.has_work or each.relay.is_holding or each.num_used_blocks for each in engines
            )

        self.run_until(is_idle, "the engines to finish their requests and free all blocks")

    def check_nodes_are_idle(self) -> None:
        for worker in self.workers:
            self.run_until(
                lambda node=worker.node: not re.search(HELD_RESOURCES, _metrics(node), re.M),
                f"{worker.node.name} to unpin all blocks and close all leases",
            )

    def record_counters(self, *workers: Worker) -> None:
        """Call this once before a node stops."""
        text = "".join(_metrics(worker.node) for worker in workers)
        for name, sample in NODE_COUNTERS.items():
            self.counts[name] += sum(map(int, re.findall(rf"^{sample}\S* (\d+)", text, re.M)))
        assert not self.counts["corrupt blocks"], "a block failed verification"
        assert not self.counts["corrupt transfers"], "a peer's block failed verification"


def _metrics(node: Node) -> str:
    return node.request("/metrics").read().decode()
