"""Runs the alert rules and the Grafana dashboard's queries on a real Prometheus."""

import contextlib
import json
import math
import random
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import urlencode

import pytest

from harness import ROOT, Client, Cluster, HttpError, Node, Process, free_port, wait_until

DEPLOY = ROOT / "deploy/observability"
DASHBOARD = json.loads((DEPLOY / "grafana-dashboard.json").read_text())
QUERIES = {
    f"{panel['title']}: {target['refId']}": target["expr"]
    for panel in DASHBOARD["panels"]
    for target in panel.get("targets", [])
}
CLIENTS = 12
# A durable actor that is called and stopped again and again.
APPLICATION = """
import asyncio, starling

@starling.actor("visit", durable=True)
class Visit:
    state = 0

    def end(self):
        starling.current_actor().stop()

async def main():
    server = asyncio.create_task(starling.serve(Visit))
    while not server.done():
        await starling.get_actor("visit", "k").end()
        await asyncio.sleep(0.5)

asyncio.run(main())
"""


class Prometheus(Process, Client):
    def __init__(self, cluster: Cluster, nodes: list[Node]) -> None:
        Client.__init__(self, free_port())
        targets = [f"127.0.0.1:{node.port}" for node in nodes]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": [str(DEPLOY / "alerts.yaml")],
            "scrape_configs": [{"job_name": "starling", "static_configs": [{"targets": targets}]}],
        }
        (cluster.dir / "prometheus.json").write_text(json.dumps(config))
        command = [
            "prometheus",
            f"--config.file={cluster.dir}/prometheus.json",
            f"--storage.tsdb.path={cluster.dir}/tsdb",
            f"--web.listen-address=127.0.0.1:{self.port}",
        ]
        Process.__init__(self, command, {}, cluster.dir / "prometheus.log")
        cluster.processes.append(self)
        self.wait_ready()

    def is_ready(self) -> bool:
        return "Server is ready" in self.log()

    def values(self, query: str) -> list[float]:
        """Evaluates a query with Grafana's variables filled in, and omits NaN."""
        query = query.replace("$job", "starling").replace("$__rate_interval", "10m")
        result = self.get(f"/api/v1/query?{urlencode({'query': query})}")["data"]["result"]
        values = (float(series["value"][1]) for series in result)
        return [value for value in values if not math.isnan(value)]

    def rules(self) -> list[Any]:
        return self.get("/api/v1/rules")["data"]["groups"][0]["rules"]


@contextlib.contextmanager
def load(gateway: Node) -> Iterator[None]:
    """Overloads the cluster with long prompts, half of which share a prefix."""
    stop = threading.Event()

    def send() -> None:
        while not stop.wait(0.1):
            prefix = random.choice([[70] * 256, random.choices(range(65, 91), k=256)])
            with contextlib.suppress(HttpError):
                prompt = prefix + random.choices(range(65, 91), k=512)
                gateway.complete(prompt, stream=True, max_tokens=64, ignore_eos=True)

    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(send) for _ in range(CLIENTS)]
        try:
            yield
        finally:
            stop.set()
        for client in clients:
            client.result()


@pytest.fixture(scope="module")
def prometheus() -> Iterator[Prometheus]:
    """Has scraped a disaggregated cluster that was overloaded and lost a worker."""
    with Cluster() as cluster:
        gateway = cluster.up(
            *("--role", "gateway,router", "--engine", "simulated"),
            *("--max-queued-requests", 2, "--planner-interval-secs", 1),
            *("--actor-store", cluster.dir / "actors"),
        )
        env = {"STARLING_PYTHON_SOCKET": str(gateway.data_dir / "python.sock")}
        application = Process([sys.executable, "-c", APPLICATION], env, cluster.dir / "actors.log")
        cluster.processes.append(application)

        workers = [
            cluster.join(
                gateway,
                *("--engine", "simulated", "--workers", 1, "--worker-role", role),
                *("--max-num-seqs", 2, "--kv-host-size", "16MiB"),
            )
            for role in ("prefill", "decode", "decode")
        ]

        prometheus = Prometheus(cluster, [gateway, *workers])
        wait_until(lambda: sum(prometheus.values("up")) == 4, "all nodes to be scraped")

        with load(gateway):
            transfers = "sum(increase(starling_worker_remote_kv_requests_total[10m])) > 10"
            wait_until(lambda: prometheus.values(transfers), "KV transfers")
            victim = workers[-1]
            wait_until(lambda: victim.metric(victim.running_metric) == 2, "a busy worker")
            victim.kill()
            failovers = "rate(starling_gateway_failovers_total[10m])"
            wait_until(lambda: prometheus.values(failovers), "a failover")

        yield prometheus


@pytest.mark.parametrize("name", QUERIES)
def test_dashboard_query_returns_data(prometheus: Prometheus, name: str) -> None:
    wait_until(lambda: prometheus.values(QUERIES[name]), QUERIES[name], timeout=15)


def test_dashboard_job_variable_has_a_value(prometheus: Prometheus) -> None:
    (variable,) = (item for item in DASHBOARD["templating"]["list"] if item["name"] == "job")
    metric, label = re.findall(r"label_values\((\w+), (\w+)\)", variable["query"])[0]
    assert prometheus.get(f"/api/v1/label/{label}/values?match[]={metric}")["data"] == ["starling"]


def test_rules_evaluate_and_detect_the_lost_node(prometheus: Prometheus) -> None:
    alert = 'ALERTS{alertname="StarlingNodeDown"}'
    assert len(wait_until(lambda: prometheus.values(alert), alert)) == 1
    assert {rule["health"] for rule in prometheus.rules()} == {"ok"}


@pytest.mark.parametrize("command", ["check rules alerts.yaml", "test rules alerts.test.yaml"])
def test_promtool_accepts_the_rules(command: str) -> None:
    subprocess.run(["promtool", *command.split()], cwd=DEPLOY, check=True)


def test_rules_use_only_exported_metrics() -> None:
    table = (ROOT / "cluster/common/metrics/src/lib.rs").read_text()
    used = re.findall(r"starling_\w+", (DEPLOY / "alerts.yaml").read_text())
    assert [name for name in used if f'"{name.removesuffix("_bucket")}"' not in table] == []
