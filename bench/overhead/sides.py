"""The two sides of a row: an engine alone, and the same command after `starling up --`."""

import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import IO, NamedTuple

import aiohttp

import harness
from overhead.rows import Row
from routers.timed_vllm.spec import Counters, EngineSpec

LOG = harness.DOWNLOADS / "overhead.log"
SURVIVOR, VICTIM = "survivor", "victim"


class Model(NamedTuple):
    directory: Path
    output_token: int
    script: list[int] | None


class CpuSeconds(NamedTuple):
    engine: float
    starling: float


class Side:
    port: int

    def __init__(self, row: Row, model: Model, directory: Path) -> None:
        directory.mkdir()
        self.row = row
        self.model = model
        self.directory = directory
        self.fast_forward_path = directory / "fast-forward"

    def engine_command(self, name: str) -> list[str]:
        spec = EngineSpec(
            self.row.hardware.timing,
            self.model.output_token,
            str(self.directory / f"{name}.counters"),
            self.model.script,
            str(self.fast_forward_path),
        )
        (scripts := self.directory / name).mkdir()
        return self.row.engine.command(scripts, self.model.directory, self.row.hardware, spec)

    @contextlib.contextmanager
    def fast_forward(self) -> Iterator[None]:
        """Makes steps take no time."""
        self.fast_forward_path.touch()
        try:
            yield
        finally:
            self.fast_forward_path.unlink()

    def read_counters(self) -> Counters:
        engines = map(Counters.read, self.directory.glob("*.counters"))
        return Counters(*map(sum, zip(*engines, strict=True)))

    async def read_engine_metrics(self) -> str:
        """Returns vLLM's `/metrics`."""
        connector, url = self.locate_engine()
        async with aiohttp.ClientSession(connector=connector) as http:
            return await (await http.get(f"{url}/metrics", raise_for_status=True)).text()

    def locate_engine(self) -> tuple[aiohttp.BaseConnector, str]:
        raise NotImplementedError

    def read_cpu(self) -> CpuSeconds:
        raise NotImplementedError

    def prepare_failover(self) -> None:
        """Sends new requests to an engine that `fail_over` will kill."""

    def fail_over(self) -> None:
        """The engine alone is the baseline, so its streams go on undisturbed."""

    def count_failovers(self) -> float | None:
        return None


class Alone(Side):
    def start(self, log: IO[str]) -> None:
        self.port = harness.free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        command = [*self.engine_command("engine"), "--host", "127.0.0.1", "--port", str(self.port)]
        self.process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)

    def wait_ready(self) -> None:
        def is_serving() -> bool:
            if self.process.poll() is not None:
                raise SystemExit(f"the engine has exited; see {LOG}")
            return harness.get(f"{self.url}/health") is not None

        harness.wait_for("the engine", is_serving, harness.ENGINE_START_SECONDS, interval=0.2)

    def stop(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def locate_engine(self) -> tuple[aiohttp.BaseConnector, str]:
        return aiohttp.TCPConnector(), self.url

    def read_cpu(self) -> CpuSeconds:
        return CpuSeconds(harness.cpu_seconds([self.process.pid]), 0)


class BehindStarling(Side):
    def start(self, cluster: harness.Cluster) -> None:
        self.cluster = cluster
        self.node = cluster.add_node(SURVIVOR, engine_command=self.engine_command(SURVIVOR))
        self.port = int(self.node.http.rpartition(":")[2])
        if self.row.resumed:
            cluster.add_node(VICTIM, "--role", "worker", engine_command=self.engine_command(VICTIM))

    def wait_ready(self) -> None:
        self.cluster.wait_ready(len(self.cluster.nodes), timeout=harness.ENGINE_START_SECONDS)
        if self.row.hardware.num_pages:
            self.cluster.wait_for_connectors()

    def locate_engine(self) -> tuple[aiohttp.BaseConnector, str]:
        for pid in harness.process_tree(self.node.process.pid):
            arguments = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
            if "--uds" in arguments:
                socket = arguments[arguments.index("--uds") + 1]
                return aiohttp.UnixConnector(socket), "http://localhost"
        raise SystemExit(f"the node's engine has no Unix socket; see {LOG}")

    def read_cpu(self) -> CpuSeconds:
        pid = self.node.process.pid
        starling = harness.own_cpu_seconds(pid)
        return CpuSeconds(harness.cpu_seconds([pid]) - starling, starling)

    def prepare_failover(self) -> None:
        self.node.cli("workers", "drain", f"{SURVIVOR}/0")

    def fail_over(self) -> None:
        self.node.cli("workers", "drain", "--undo", f"{SURVIVOR}/0")
        self.cluster.kill(VICTIM)

    def count_failovers(self) -> float | None:
        return self.node.metric("starling_gateway_failovers_total")
