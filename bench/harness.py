"""Benchmark harness: starts local clusters, sends completions and reads metrics. Standard library only."""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import math
import os
import random
import re
import shutil
import socket
import statistics
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
RELEASE = TARGET / "release"
PEERS_TARGET = TARGET / "peers"
# Virtual environments and input data.
DOWNLOADS = TARGET / "bench"
DEFAULT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ANY_PORT = "127.0.0.1:0"
ENGINE_START_SECONDS = 300
# Outside the ephemeral range, where another socket could take a port while its server is still starting.
CANDIDATE_PORTS = iter(random.sample(range(15_000, 20_000), 5_000))
# Above this utilization, processes often wait for a core, which slows both the router and the engines.
CPU_SHORTAGE_PERCENT = 80

SINGLE_TOKEN_WORDS = (
    "river stone cloud amber field north quiet light copper valley summer branch harbour silver meadow night wind "
    "garden bridge coast forest island morning path shadow spring"
).split()

# What `print_header` and `print_row` have printed, for records.py.
PRINTED_TABLES: list[dict[str, Any]] = []


def argument_parser(description: str | None) -> argparse.ArgumentParser:
    return argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)


def serving_parser(description: str | None) -> argparse.ArgumentParser:
    parser = argument_parser(description)
    parser.add_argument("--binary", default=RELEASE / "starling")
    parser.add_argument("--model", default=DEFAULT_MODEL)
    return parser


def integers(text: str) -> list[int]:
    return [int(item) for item in text.split(",")]


def names(choices: Collection[str]) -> Callable[[str], list[str]]:
    """Returns a parser for a comma-separated list of `choices`."""

    def parse(text: str) -> list[str]:
        if unknown := set(text.split(",")).difference(choices):
            raise argparse.ArgumentTypeError(f"unknown name {min(unknown)!r}; expected {', '.join(choices)}")
        return text.split(",")

    return parse


def random_prompt(num_tokens: int, seed: float | str) -> str:
    rng = random.Random(seed)
    return " ".join(rng.choice(SINGLE_TOKEN_WORDS) for _ in range(num_tokens))


def percentile(values: Iterable[float], fraction: float) -> float:
    """Returns the nearest-rank percentile, or infinity if there are no values."""
    values = sorted(values)
    return values[math.ceil(fraction * len(values)) - 1] if values else math.inf


def median_ratio(values: Iterable[float], references: Iterable[float]) -> float:
    """Returns the median of each round's ratio, which a drift in the machine's speed affects least."""
    return round(statistics.median(value / reference for value, reference in zip(values, references)), 2)


def describe_machine() -> str:
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return f"{cpu[1] if cpu else 'unknown CPU'}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}"


def print_machine() -> None:
    print(f"machine: {describe_machine()}")


def markdown_row(cells: Iterable[object]) -> str:
    return "| " + " | ".join(map(str, cells)) + " |"


def print_row(*cells: object) -> None:
    PRINTED_TABLES[-1]["rows"].append(cells)
    print(markdown_row(cells), flush=True)


def print_header(*columns: str) -> None:
    PRINTED_TABLES.append({"columns": columns, "rows": []})
    print()
    print(markdown_row(columns))
    print("|---" * len(columns) + "|")


def run(*command: object, **options: Any) -> str:
    """Runs a command and returns its standard output."""
    output: str = subprocess.check_output(list(map(str, command)), text=True, **options)
    return output


def json_lines(text: str) -> list[Any]:
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


def run_json(*command: object, **options: Any) -> Any:
    """Runs a command and returns the last JSON line of its output."""
    return json_lines(run(*command, **options))[-1]


def fetch_tokenizer(binary: Path | str, model: str) -> Path:
    """Returns the directory of a model's tokenizer and configuration."""
    return Path(model if Path(model).is_dir() else run(binary, "fetch", model, "--engine", "vllm").strip())


def write_long_context_model(source: Path, folder: Path, changes: dict[str, dict[str, Any]]) -> None:
    """Copies a model without its weights, and sets the fields that `changes` has for each of its JSON files."""
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    for name, fields in {"config.json": {"max_position_embeddings": 1 << 20}, **changes}.items():
        path = folder / name
        path.write_text(json.dumps(json.loads(path.read_text()) | fields))


def terminate(process: subprocess.Popen[Any], timeout: float = 60) -> None:
    """Sends SIGTERM, then SIGKILL after the timeout."""
    process.terminate()
    try:
        process.wait(timeout)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def process_tree(pid: int) -> list[int]:
    """Returns the IDs of a process and its descendants."""
    children = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        # A thread may end meanwhile.
        with contextlib.suppress(OSError):
            children += path.read_text().split()
    return [pid, *(descendant for child in children for descendant in process_tree(int(child)))]


def own_cpu_seconds(pid: int) -> float:
    """Reads the process's CPU clock, which counts nanoseconds where /proc counts ticks of 10 ms."""
    # The clock's ID, as clock_getcpuclockid(3) computes it on Linux.
    return time.clock_gettime(~pid << 3 | 2)


def cpu_seconds(pids: Iterable[int]) -> float:
    """Includes their descendants."""
    return sum(own_cpu_seconds(member) for pid in pids for member in process_tree(pid))


class MachineTicks(NamedTuple):
    total: int
    idle: int

    @classmethod
    def read(cls) -> MachineTicks:
        # The fields from `user` to `steal`. The fourth and fifth are `idle` and `iowait`.
        ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
        return cls(sum(ticks), ticks[3] + ticks[4])

    def busy_percent_since(self, earlier: MachineTicks) -> float:
        return 100 * (1 - (self.idle - earlier.idle) / (self.total - earlier.total))


def free_port() -> int:
    for port in CANDIDATE_PORTS:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise SystemExit("no free port")


def wait_for(description: str, condition: Callable[[], object], timeout: float = 60, interval: float = 0.02) -> float:
    """Polls until the condition holds, ignoring I/O errors, and returns the elapsed seconds."""
    start = time.perf_counter()
    while time.perf_counter() - start < timeout:
        with contextlib.suppress(OSError, json.JSONDecodeError, http.client.HTTPException):
            if condition():
                return time.perf_counter() - start
        time.sleep(interval)
    raise SystemExit(f"timed out after {timeout} s waiting for {description}")


def get(url: str, headers: dict[str, str] | None = None) -> str:
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers or {}), timeout=30) as response:
        return str(response.read(), "utf-8")


def post(url: str, body: object, headers: dict[str, str] | None = None) -> Any:
    headers = {"content-type": "application/json", **(headers or {})}
    return urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers), timeout=600)


def parse_metrics(text: str, prefix: str | tuple[str, ...]) -> dict[str, float]:
    """Returns the value of each Prometheus series that starts with the prefix (or one of a tuple of prefixes)."""
    samples = (line.rsplit(" ", 1) for line in text.splitlines() if line.startswith(prefix))
    return {series: float(value) for series, value in samples}


def scrape(url: str, prefix: str | tuple[str, ...]) -> dict[str, float]:
    return parse_metrics(get(f"{url}/metrics"), prefix)


class Node:
    """A Starling process."""

    def __init__(
        self, command: list[object], data_dir: Path, engine_command: Sequence[object] = (), log: IO[str] | None = None
    ) -> None:
        self.binary = command[0]
        self.data_dir = data_dir
        command = [*command, "--data-dir", data_dir, *(["--", *engine_command] if engine_command else [])]
        self.process = subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL, stderr=log)

    def poll_started(self) -> bool:
        """Reads the node's addresses and returns whether this process, not a predecessor, wrote them."""
        if self.process.poll() is not None:
            raise SystemExit(f"node {self.data_dir.name} exited with {self.process.returncode}")
        summary = json.loads((self.data_dir / "node.json").read_text())
        self.address = summary["address"]
        self.http = summary["http"]
        self.url = f"http://{self.http}"
        return bool(self.http) and summary["pid"] == self.process.pid

    def cli(self, *arguments: object) -> str:
        return run(self.binary, *arguments, "--data-dir", self.data_dir)

    def metric(self, prefix: str) -> float:
        return sum(scrape(self.url, prefix).values())

    def memory_bytes(self, field: str = "VmRSS") -> int:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.findall(rf"{field}:\s*(\d+)", status)[0]) * 1024


class Cluster:
    """Context manager for nodes in a temporary directory. The first node is the seed and receives all requests.

    Nodes print their warnings, or write their whole log to the open file `log`.
    """

    def __init__(self, binary: Path | str, *worker_flags: object, log: IO[str] | None = None) -> None:
        self.binary = binary
        self.log = log
        self.worker_flags = worker_flags
        self.nodes: dict[str, Node] = {}
        self.headers: dict[str, str] = {}
        self.model = ""
        self._temporary = tempfile.TemporaryDirectory(prefix="starling-bench-")
        self.directory = Path(self._temporary.name)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self.nodes):
            self.kill(name)
        self._temporary.cleanup()

    @property
    def gateway(self) -> Node:
        return next(iter(self.nodes.values()))

    def add_node(self, name: str, *flags: object, engine_command: Sequence[object] = ()) -> Node:
        command: list[object]
        if self.nodes:
            command = [self.binary, "join", self.gateway.address, "--key-file", self.gateway.data_dir / "cluster.key"]
        else:
            command = [self.binary, "up", "--bind", ANY_PORT]
        command += ["--name", name, "--http", ANY_PORT, *([] if self.log else ["--log-level", "warn"]), *flags]
        node = Node(command, self.directory / name, engine_command, self.log)
        self.nodes[name] = node
        wait_for(f"node {name} to start", node.poll_started, timeout=ENGINE_START_SECONDS if engine_command else 60)
        return node

    def add_gateway(self, *flags: object) -> Node:
        return self.add_node("gateway", "--role", "router,gateway", *flags)

    def add_worker(self, name: str, *flags: object) -> Node:
        """Adds a node with one worker. If it is the first node, it also runs the gateway and router."""
        role = ["--role", "worker"] if self.nodes else []
        return self.add_node(name, *role, "--workers", 1, *self.worker_flags, *flags)

    def use_api_keys(self, *entries: str) -> list[object]:
        """Writes an API key file and returns the flags that load it. Requests use the first key."""
        path = self.directory / "api-keys"
        path.touch(0o600)
        path.write_text("".join(f"{entry}\n" for entry in entries))
        self.headers = {"authorization": f"Bearer {entries[0].split()[0]}"}
        return ["--api-keys-file", path]

    def wait_ready(self, num_workers: int, name: str = "worker", timeout: float = 60) -> None:
        """Waits until `num_workers` instances that match `name` are routable."""
        pattern = re.compile(rf"{name}.*alive +yes")
        wait_for("workers", lambda: len(pattern.findall(self.gateway.cli("instances"))) >= num_workers, timeout, 0.1)
        self.model = json.loads(get(f"{self.gateway.url}/v1/models", self.headers))["data"][0]["id"]

    def connector_states(self) -> list[str]:
        workers = json.loads(self.gateway.cli("workers", "--json"))["workers"]
        return [worker.get("kv_connector") or "none" for worker in workers]

    def wait_for_connectors(self) -> None:
        """Waits for every worker's self-check, which may end after the worker has begun to serve."""
        wait_for("the KV connectors", lambda: not {"none", "checking"} & {*self.connector_states()}, 180, interval=0.5)

    def complete(self, prompt: str | list[int], max_tokens: int) -> Any:
        """Returns the usage of a greedy completion."""
        body = {"model": self.model, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": True}
        with post(f"{self.gateway.url}/v1/completions", body, self.headers) as response:
            return json.load(response)["usage"]

    def metric(self, prefix: str) -> float:
        return sum(node.metric(prefix) for node in self.nodes.values())

    def wait_for_zero(self, prefix: str) -> None:
        wait_for(f"{prefix} to reach zero", lambda: self.metric(prefix) == 0, timeout=30)

    def kill(self, name: str) -> None:
        process = self.nodes.pop(name).process
        process.kill()
        process.wait()
