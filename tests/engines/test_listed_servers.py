"""One node in front of two vLLM servers that have no flag for Starling."""

import re

import pytest

from harness import Cluster, wait_until
from harness.engines import Vllm


class UnmodifiedVllm(Vllm):
    def event_flags(self) -> list[str]:
        return []


def check_families(page: str) -> None:
    """Requires that each family is described once, and directly before all its samples."""
    described: list[str] = []
    for line in page.splitlines():
        if line.startswith("# TYPE vllm:"):
            described.append(line.split()[2])
        elif line.startswith("vllm:"):
            assert re.match(rf"{described[-1]}(_bucket|_sum|_count)?\{{worker=", line), line
    assert described
    assert len(described) == len(set(described))


@pytest.mark.vllm
def test_node_fronts_two_servers_and_survives_one(cluster: Cluster) -> None:
    started = [cluster.start(UnmodifiedVllm, wait=False) for _ in range(2)]
    engines = {engine.url: engine for engine in started}
    # The node is ready before either server.
    node = cluster.up(*(f"--engine-url={url}" for url in engines))
    cluster.wait_ready()
    wait_until(lambda: node.count_routable_workers() == 2, "both workers")
    workers = {
        row["worker"]: engines[row["engine_url"]] for row in node.cli_json("workers")["workers"]
    }

    expected = started[0].chat("Hello", max_tokens=4).text
    for count, (worker, engine) in enumerate(workers.items(), start=1):
        before = engine.metric(engine.generated_metric)
        for _ in range(count):
            assert node.chat("Hello", {"x-starling-worker": worker}, max_tokens=4).text == expected

        total = before + 4 * count
        wait_until(
            lambda: node.metric(engine.generated_metric, worker=worker) == total,  # noqa: B023
            "the server's own counter",
        )
    check_families(node.request("/metrics").read().decode())

    started[0].kill()
    for _ in range(4):
        assert node.chat("Hello", max_tokens=4).text == expected
    wait_until(lambda: node.count_routable_workers() == 1, "the failure")
