"""Benchmark harness: starts local clusters, sends completions and reads metrics. Standard library only."""

import argparse
import contextlib
import http.client
import json
import math
import os
import random
import re
import socket
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import NamedTuple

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
PRINTED_TABLES = []


def argument_parser(description):
    return argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)


def serving_parser(description):
    parser = argument_parser(description)
    parser.add_argument("--binary", default=RELEASE / "starling")
    parser.add_argument("--model", default=DEFAULT_MODEL)
    return parser


def integers(text):
    return [int(item) for item in text.split(",")]


def random_prompt(num_tokens, seed):
    rng = random.Random(seed)
    return " ".join(rng.choice(SINGLE_TOKEN_WORDS) for _ in range(num_tokens))


def percentile(values, fraction):
    """Returns the nearest-rank percentile, or infinity if there are no values."""
    values = sorted(values)
    return values[math.ceil(fraction * len(values)) - 1] if values else math.inf


def describe_machine():
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return f"{cpu[1] if cpu else 'unknown CPU'}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}"


def print_machine():
    print(f"machine: {describe_machine()}")


def markdown_row(cells):
    return "| " + " | ".join(map(str, cells)) + " |"


def print_row(*cells):
    PRINTED_TABLES[-1]["rows"].append(cells)
    print(markdown_row(cells), flush=True)


def print_header(*columns):
    PRINTED_TABLES.append({"columns": columns, "rows": []})
    print()
    print(markdown_row(columns))
    print("|---" * len(columns) + "|")


def run(*command, **options):
    """Runs a command and returns its standard output."""
    return subprocess.check_output(list(map(str, command)), text=True, **options)


def json_lines(text):
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


def run_json(*command, **options):
    """Runs a command and returns the last JSON line of its output."""
    return json_lines(run(*command, **options))[-1]


def terminate(process, timeout=60):
    """Sends SIGTERM, then SIGKILL after the timeout."""
    process.terminate()
    try:
        process.wait(timeout)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def process_tree(pid):
    """Returns the IDs of a process and its descendants."""
    children = []
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        # A thread may end meanwhile.
        with contextlib.suppress(OSError):
            children += path.read_text().split()
    return [pid, *(descendant for child in children for descendant in process_tree(int(child)))]


def own_cpu_seconds(pid):
    stat = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK")


def cpu_seconds(pids):
    """Includes their descendants."""
    return sum(own_cpu_seconds(member) for pid in pids for member in process_tree(pid))


class MachineTicks(NamedTuple):
    total: int
    idle: int

    @classmethod
    def read(cls):
        # The fields from `user` to `steal`. The fourth and fifth are `idle` and `iowait`.
        ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
        return cls(sum(ticks), ticks[3] + ticks[4])

    def busy_percent_since(self, earlier):
        return 100 * (1 - (self.idle - earlier.idle) / (self.total - earlier.total))


def free_port():
    for port in CANDIDATE_PORTS:
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise SystemExit("no free port")


def wait_for(description, condition, timeout=60, interval=0.02):
    """Polls until the condition holds, ignoring I/O errors, and returns the elapsed seconds."""
    start = time.perf_counter()
    while time.perf_counter() - start < timeout:
        with contextlib.suppress(OSError, json.JSONDecodeError, http.client.HTTPException):
            if condition():
                return time.perf_counter() - start
        time.sleep(interval)
    raise SystemExit(f"timed out after {timeout} s waiting for {description}")


def get(url, headers=None):
    with urllib.request.urlopen(urllib.request.Request(url, headers=headers or {}), timeout=30) as response:
        return response.read().decode()


def post(url, body, headers=None):
    headers = {"content-type": "application/json", **(headers or {})}
    return urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers), timeout=600)


def parse_metrics(text, prefix):
    """Returns the value of each Prometheus series that starts with the prefix (or one of a tuple of prefixes)."""
    samples = (line.rsplit(" ", 1) for line in text.splitlines() if line.startswith(prefix))
    return {series: float(value) for series, value in samples}


def scrape(url, prefix):
    return parse_metrics(get(f"{url}/metrics"), prefix)


class Node:
    """A Starling process."""

    def __init__(self, command, data_dir, engine_command=(), log=None):
        self.binary = command[0]
        self.data_dir = data_dir
        command = [*command, "--data-dir", data_dir, *(["--", *engine_command] if engine_command else [])]
        self.process = subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL, stderr=log)

    def poll_started(self):
        """Reads the node's addresses and returns whether this process, not a predecessor, wrote them."""
        if self.process.poll() is not None:
            raise SystemExit(f"node {self.data_dir.name} exited with {self.process.returncode}")
        summary = json.loads((self.data_dir / "node.json").read_text())
        self.address = summary["address"]
        self.http = summary["http"]
        self.url = f"http://{self.http}"
        return self.http and summary["pid"] == self.process.pid

    def cli(self, *arguments):
        return run(self.binary, *arguments, "--data-dir", self.data_dir)

    def metric(self, prefix):
        return sum(scrape(self.url, prefix).values())

    def memory_bytes(self, field="VmRSS"):
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(re.search(rf"{field}:\s*(\d+)", status)[1]) * 1024


class Cluster:
    """Context manager for nodes in a temporary directory. The first node is the seed and receives all requests.

    Nodes print their warnings, or write their whole log to the open file `log`.
    """

    def __init__(self, binary, *worker_flags, log=None):
        self.binary = binary
        self.log = log
        self.worker_flags = worker_flags
        self.nodes = {}
        self.headers = {}
        self.model = None
        self._temporary = tempfile.TemporaryDirectory(prefix="starling-bench-")
        self.directory = Path(self._temporary.name)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for name in list(self.nodes):
            self.kill(name)
        self._temporary.cleanup()

    @property
    def gateway(self):
        return next(iter(self.nodes.values()))

    def add_node(self, name, *flags, engine_command=()):
        if self.nodes:
            command = [self.binary, "join", self.gateway.address, "--key-file", self.gateway.data_dir / "cluster.key"]
        else:
            command = [self.binary, "up", "--bind", ANY_PORT]
        command += ["--name", name, "--http", ANY_PORT, *([] if self.log else ["--log-level", "warn"]), *flags]
        node = Node(command, self.directory / name, engine_command, self.log)
        self.nodes[name] = node
        wait_for(f"node {name} to start", node.poll_started, timeout=ENGINE_START_SECONDS if engine_command else 60)
        return node

    def add_gateway(self, *flags):
        return self.add_node("gateway", "--role", "router,gateway", *flags)

    def add_worker(self, name, *flags):
        """Adds a node with one worker. If it is the first node, it also runs the gateway and router."""
        role = ["--role", "worker"] if self.nodes else []
        return self.add_node(name, *role, "--workers", 1, *self.worker_flags, *flags)

    def use_api_keys(self, *entries):
        """Writes an API key file and returns the flags that load it. Requests use the first key."""
        path = self.directory / "api-keys"
        path.touch(0o600)
        path.write_text("".join(f"{entry}\n" for entry in entries))
        self.headers = {"authorization": f"Bearer {entries[0].split()[0]}"}
        return ["--api-keys-file", path]

    def wait_ready(self, num_workers, name="worker", timeout=60):
        """Waits until `num_workers` instances that match `name` are routable."""
        pattern = re.compile(rf"{name}.*alive +yes")
        wait_for("workers", lambda: len(pattern.findall(self.gateway.cli("instances"))) >= num_workers, timeout, 0.1)
        self.model = json.loads(get(f"{self.gateway.url}/v1/models", self.headers))["data"][0]["id"]

    def connector_states(self):
        workers = json.loads(self.gateway.cli("workers", "--json"))["workers"]
        return [worker.get("kv_connector") or "none" for worker in workers]

    def wait_for_connectors(self):
        """Waits for every worker's self-check, which may end after the worker has begun to serve."""
        wait_for("the KV connectors", lambda: not {"none", "checking"} & {*self.connector_states()}, 180, interval=0.5)

    def complete(self, prompt, max_tokens):
        """Returns the usage of a greedy completion."""
        body = {"model": self.model, "prompt": prompt, "max_tokens": max_tokens, "temperature": 0, "ignore_eos": True}
        with post(f"{self.gateway.url}/v1/completions", body, self.headers) as response:
            return json.load(response)["usage"]

    def metric(self, prefix):
        return sum(node.metric(prefix) for node in self.nodes.values())

    def wait_for_zero(self, prefix):
        wait_for(f"{prefix} to reach zero", lambda: self.metric(prefix) == 0, timeout=30)

    def kill(self, name):
        process = self.nodes.pop(name).process
        process.kill()
        process.wait()
