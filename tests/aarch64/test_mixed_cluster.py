"""Clusters of x86-64 nodes and emulated aarch64 nodes.

STARLING_TEST_BINARY is the x86-64 build, and STARLING_TEST_AARCH64_BINARY the aarch64 one.
"""

import os
import uuid
from collections.abc import Iterator

import pytest

from harness import Cluster, Node, wait_until

AARCH64_COMMAND = [
    "qemu-aarch64",
    "-cpu",
    "neoverse-n1",
    "-L",
    "/usr/aarch64-linux-gnu",
    os.environ["STARLING_TEST_AARCH64_BINARY"],
]
WORKER = ["--role=worker", "--engine=simulated", "--kv-cache-memory-mib=64"]
# Long enough to qualify for remote prefill.
PROMPT = "Tell a story. " * 30


class Aarch64Node(Node):
    @classmethod
    def base_command(cls) -> list[str]:
        return AARCH64_COMMAND


pytestmark = pytest.mark.parametrize(
    ("local", "remote"),
    [(Node, Aarch64Node), (Aarch64Node, Node)],
    ids=["x86_64-to-aarch64", "aarch64-to-x86_64"],
)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster
        # pytest shows this output only if the test has failed.
        for process in cluster.processes:
            print(f"{process.log_file.name}:\n{process.log_tail()}")


@pytest.fixture(scope="module")
def reference() -> Iterator[Node]:
    """A separate x86-64 node, whose output the mixed clusters must match."""
    with Cluster() as cluster:
        yield cluster.up("--engine=simulated")


def wait_for_workers(gateway: Node, count: int) -> None:
    def num_routable() -> int:
        rows = gateway.cli_json("instances")
        return sum(row["kind"] == "worker" and row["routable"] == "yes" for row in rows)

    wait_until(lambda: num_routable() == count, "all workers")


def test_gateway_streams_from_a_worker_and_predicts_its_cache_hits(
    cluster: Cluster, local: type[Node], remote: type[Node], reference: Node
) -> None:
    gateway = cluster.start(local, "up", "--role=gateway,router")
    worker = cluster.start(remote, "join", gateway.address, *WORKER)
    wait_for_workers(gateway, 1)

    assert gateway.stream(PROMPT).finish().text == reference.complete(PROMPT).text

    # A predicted hit shows that both architectures compute the same block hashes.
    def predicts_hit() -> bool:
        gateway.complete(PROMPT)
        return any(row["hit_blocks"] > 0 for row in gateway.cli_json("requests")["requests"])

    wait_until(predicts_hit, "a router cache hit")
    assert worker.terminate() == 0


@pytest.mark.parametrize("transport", ["tcp", "shm"])
def test_decode_worker_continues_from_transferred_kv_blocks(
    cluster: Cluster, local: type[Node], remote: type[Node], transport: str, reference: Node
) -> None:
    gateway = cluster.up("--role=gateway,router")
    join = ["join", gateway.address, *WORKER, f"--kv-transport={transport}"]
    cluster.start(local, *join, "--worker-role=prefill")
    decode = cluster.start(remote, *join, "--worker-role=decode")
    wait_for_workers(gateway, 2)

    # The router decides per request, and a failed transfer falls back to a local prefill.
    def transfers_blocks() -> bool:
        prompt = f"{uuid.uuid4()} {PROMPT}"
        assert gateway.complete(prompt).text == reference.complete(prompt).text

        transfers = "starling_worker_remote_kv_requests_total"
        return decode.metric(transfers, kind="remote_prefill", outcome="complete") > 0

    wait_until(transfers_blocks, "a KV transfer")
