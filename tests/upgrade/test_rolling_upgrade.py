"""Replaces every node with another build and back, under streaming load, and loses no request.

STARLING_TEST_BINARY is the old build, and STARLING_TEST_NEW_BINARY the new one.
"""

import itertools
import os
import re
import threading
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from harness import Cluster, Node, starling_binary, wait_until

NUM_CLIENTS = 8
OUTPUT_TOKENS = 150
# The long prompts qualify for remote prefill.
PROMPTS = [f"Prompt {index}: " + "tell a story. " * (2 + 40 * (index % 2)) for index in range(8)]


class Load:
    """Clients behind a load balancer. They never retry, and verify each output."""

    def __init__(self, gateways: list[Node]) -> None:
        self.completed = 0
        self.failures: list[str] = []
        self._in_rotation = list(gateways)
        self._connecting: Counter[Node] = Counter()
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._expected = [self._generate(prompt, 0) for prompt in PROMPTS]

    @contextmanager
    def running(self) -> Iterator[None]:
        with ThreadPoolExecutor(NUM_CLIENTS) as pool:
            for client in range(NUM_CLIENTS):
                pool.submit(self._run_client, client)
            try:
                yield
            finally:
                self._stopped.set()

    @contextmanager
    def without(self, node: Node) -> Iterator[None]:
        """Sends no new requests to `node`. Its open streams continue."""
        if node not in self._in_rotation:
            yield
            return
        with self._lock:
            self._in_rotation.remove(node)
        wait_until(lambda: self._connecting[node] == 0, "pending requests to be accepted")
        yield
        with self._lock:
            self._in_rotation.append(node)

    def wait_for_progress(self) -> None:
        target = self.completed + 2 * NUM_CLIENTS
        wait_until(lambda: self.failures or self.completed >= target, "requests to complete")
        assert not self.failures

    def _run_client(self, client: int) -> None:
        for turn in itertools.count(client):
            if self._stopped.is_set():
                return
            index = turn % len(PROMPTS)
            try:
                assert self._generate(PROMPTS[index], turn // 2) == self._expected[index]
            except Exception as error:
                self.failures.append(repr(error))
                return
            with self._lock:
                self.completed += 1

    def _generate(self, prompt: str, turn: int) -> str:
        with self._lock:
            gateway = self._in_rotation[turn % len(self._in_rotation)]
            self._connecting[gateway] += 1
        try:
            stream = gateway.stream(prompt, max_tokens=OUTPUT_TOKENS, ignore_eos=True)
        finally:
            with self._lock:
                self._connecting[gateway] -= 1
        completion = stream.finish()
        assert completion.usage["completion_tokens"] == OUTPUT_TOKENS
        return completion.text


def start_nodes(cluster: Cluster) -> dict[str, list[Node]]:
    """Starts two nodes of each kind. Returns them in the documented upgrade order."""
    seeds = cluster.dir / "seeds"
    seeds.touch()
    worker = ["--role", "worker", "--engine", "simulated", "--worker-role"]
    flags = {
        "prefill": [*worker, "prefill"],
        "decode": [*worker, "decode"],
        "router": ["--role", "router"],
        "gateway": ["--role", "gateway"],
    }
    # The other nodes are ready only once they have joined.
    first = cluster.up("--seeds", f"file:{seeds}", *flags["router"])
    seeds.write_text(f"{first.address}\n")
    nodes = {kind: [first] if kind == "router" else [] for kind in flags}
    for kind, args in flags.items():
        while len(nodes[kind]) < 2:
            nodes[kind].append(cluster.start(Node, "join", f"file:{seeds}", *args))
    seeds.write_text("".join(f"{node.address}\n" for node in itertools.chain(*nodes.values())))
    return nodes


def wait_until_routable(nodes: list[Node]) -> None:
    """Waits until every node can route to the instances of every other node."""
    names = {node.name for node in nodes}

    def sees_all(observer: Node) -> bool:
        rows = observer.cli_json("instances")
        roles = [row for row in rows if row["kind"] != "service"]
        workers = [row for row in rows if row["kind"] == "worker"]
        return (
            {row["node"] for row in roles} == names
            and all(row["routable"] == "yes" for row in roles)
            and all(row["version"] for row in workers)
        )

    wait_until(lambda: all(map(sees_all, nodes)), "all nodes to be routable")


def check_interoperation(nodes: dict[str, list[Node]]) -> None:
    """Exercises the paths whose failure a fallback would hide from clients."""
    gateways = nodes["gateway"]
    instances = [row for gateway in gateways for row in gateway.cli_json("instances")]
    assert len({row["version"] for row in instances if row["kind"] == "worker"}) == 1
    for gateway, worker in itertools.product(gateways, nodes["decode"]):
        assert gateway.complete("Hello", worker.pin).usage["completion_tokens"] > 0
    for gateway in gateways:
        wait_until(lambda g=gateway: is_disaggregated(g, nodes["decode"]), "a KV transfer")
    for gateway, worker in itertools.product(gateways, nodes["decode"]):
        prompt = f"{uuid.uuid4()} {PROMPTS[1]}"
        wait_until(lambda g=gateway, w=worker, p=prompt: is_indexed(g, w, p), "a router cache hit")


def is_disaggregated(gateway: Node, decoders: list[Node]) -> bool:
    """Whether a new prompt is routed to a prefill worker and its blocks are transferred."""

    def transfers() -> float:
        name = "starling_worker_remote_kv_requests_total"
        return sum(
            node.metric(name, kind="remote_prefill", outcome="complete") for node in decoders
        )

    before = transfers()
    gateway.complete(f"{uuid.uuid4()} {PROMPTS[1] * 4}")
    return transfers() > before


def is_indexed(gateway: Node, worker: Node, prompt: str) -> bool:
    """Whether the router has learned from KV events that `worker` caches `prompt`."""
    request = gateway.complete(prompt, worker.pin).headers["x-request-id"]
    rows = gateway.cli_json("requests")["requests"]
    return any(row["request"] == request and row["hit_blocks"] > 0 for row in rows)


def replace(node: Node, binary: Path) -> None:
    assert node.terminate() == 0
    node.command[0] = str(binary)
    node.spawn()
    node.wait_ready()
    assert Path(f"/proc/{node.child.pid}/exe").samefile(binary)


def test_upgrade_and_rollback_lose_no_request() -> None:
    old = starling_binary()
    new = Path(os.environ["STARLING_TEST_NEW_BINARY"]).absolute()
    with Cluster() as cluster:
        nodes = start_nodes(cluster)
        order = list(itertools.chain(*nodes.values()))
        wait_until_routable(order)
        load = Load(nodes["gateway"])
        with load.running():
            upgrade = [(new, node) for node in order]
            rollback = [(old, node) for node in reversed(order)]
            for binary, node in upgrade + rollback:
                load.wait_for_progress()
                with load.without(node):
                    replace(node, binary)
                    wait_until_routable(order)
                check_interoperation(nodes)
            load.wait_for_progress()
        assert not load.failures
        for node in order:
            log = node.log_file.read_text()
            assert not re.findall(r".*(?:failed to decode|malformed|panicked).*", log), node.name
        print(f"\n{load.completed} streams completed during {2 * len(order)} restarts, none lost")
