"""Who owns a replica count, across upgrades, rollbacks and changes of owner.

The pods stay pending. `kubectl scale` writes the same subresource as the planner and an HPA.
"""

from typing import Any

import pytest

import leader_worker_set
from commands import CHART
from namespace import PENDING, Namespace, poll

POOLS = {"pool": {}, "group": {"groupSize": 2, "engine": {"command": ["vllm", "serve", "m"]}}}
PLANNER = {"autoscale": True, "model": "m", "replicas": 1}
UNSET = {"replicas": None}


class Workload:
    def __init__(self, namespace: Namespace, name: str) -> None:
        self.namespace = namespace
        self.name = name
        self.kind = "LeaderWorkerSet" if name == "group" else "Deployment"
        self.path = f"{self.kind}/starling-{name}"
        if name == "group":
            leader_worker_set.require_definition()

    def install(self, values: Any, server_side: bool = True) -> int:
        """Returns the count after the upgrade."""
        if self.name in POOLS:
            values = {"workers": {self.name: POOLS[self.name] | values}}
        else:
            values = {self.name: values}
        self.namespace.install(PENDING, values, server_side=server_side)
        return self.replicas()

    def roll_back(self, revision: int) -> int:
        self.namespace.helm("rollback", "starling", revision)
        return self.replicas()

    def scale(self, count: int) -> None:
        self.namespace.kubectl("scale", self.path, f"--replicas={count}")

    def replicas(self) -> int:
        return self.namespace.replicas(self.path)


@pytest.mark.parametrize(
    ("name", "autoscaled"),
    [
        pytest.param("gateway", UNSET, id="gateway"),
        pytest.param("router", UNSET, id="router"),
        pytest.param("pool", UNSET, id="pool"),
        pytest.param("group", UNSET, id="group"),
        pytest.param("pool", PLANNER, id="pool-planner"),
        pytest.param("group", PLANNER, id="group-planner"),
    ],
)
def test_only_the_owner_changes_the_count(namespace: Namespace, name: str, autoscaled: Any) -> None:
    workload = Workload(namespace, name)
    assert workload.install({"replicas": 3}) == 3
    assert workload.install(autoscaled) == 3, "an upgrade away from Helm"

    workload.scale(5)
    assert workload.install(autoscaled) == 5, "an upgrade under the autoscaler"
    assert workload.roll_back(2) == 5, "a rollback under the autoscaler"

    assert workload.install({"replicas": 4}) == 4, "an upgrade to Helm"
    assert workload.roll_back(3) == 4, "a rollback away from Helm"

    workload.scale(2)
    assert workload.roll_back(1) == 3, "a rollback to Helm"
    assert "disown" not in namespace.kubectl("get", "jobs,roles,rolebindings,serviceaccounts")


@pytest.mark.parametrize("name", POOLS)
def test_helm_restores_its_count_without_a_conflict(namespace: Namespace, name: str) -> None:
    workload = Workload(namespace, name)
    workload.install({"replicas": 2})

    workload.scale(1)
    assert workload.install({"replicas": 3}) == 3

    workload.scale(1)
    assert workload.roll_back(1) == 2


@pytest.mark.parametrize("name", ["gateway", *POOLS])
def test_horizontal_pod_autoscaler_overrides_replicas(namespace: Namespace, name: str) -> None:
    workload = Workload(namespace, name)
    workload.install({"replicas": 2})
    api_version = namespace.get(workload.path)["apiVersion"]
    target = {"apiVersion": api_version, "kind": workload.kind, "name": f"starling-{name}"}
    namespace.apply(
        {
            "apiVersion": "autoscaling/v2",
            "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "autoscaler"},
            "spec": {"scaleTargetRef": target, "minReplicas": 3, "maxReplicas": 9},
        }
    )
    poll(lambda: workload.replicas() == 3, "the autoscaler's minimum")

    # Without metrics, the autoscaler would not restore this count.
    workload.scale(5)
    assert workload.install({"replicas": 2}) == 5


def test_count_passes_between_the_planner_and_another_autoscaler(namespace: Namespace) -> None:
    workload = Workload(namespace, "pool")
    workload.install(PLANNER)
    workload.scale(4)

    assert workload.install({}) == 4
    assert workload.install(PLANNER) == 4


def test_reused_values_do_not_bring_back_the_default_count(namespace: Namespace) -> None:
    workload = Workload(namespace, "gateway")
    workload.install({"replicas": 6})

    flags = ["--reset-then-reuse-values", "--set=gateway.replicas=external"]
    namespace.helm("upgrade", "starling", CHART, *flags)

    assert workload.replicas() == 6


def test_upgrade_that_changes_no_owner_runs_no_job(namespace: Namespace) -> None:
    workload = Workload(namespace, "pool")
    workload.install({"replicas": 2})
    assert workload.install({"replicas": 0}) == 0
    assert "pre-upgrade" not in namespace.helm("get", "hooks", "starling")


def test_client_side_upgrades_keep_the_count(namespace: Namespace) -> None:
    workload = Workload(namespace, "pool")
    workload.install({"replicas": 3}, server_side=False)
    assert workload.install(PLANNER, server_side=False) == 3

    workload.scale(5)
    assert workload.install(PLANNER, server_side=False) == 5
    assert workload.install({"replicas": 2}, server_side=False) == 2
