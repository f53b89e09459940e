"""The planner scales the chart's pools, under the chart's RBAC."""

import json
import re
from collections.abc import Mapping
from typing import Any

import pytest

import leader_worker_set
from commands import CommandError
from images import PYTHON_IMAGE
from namespace import PENDING, ROUTERS, SMALL, WORKERS, Namespace, is_ready, poll

MODEL = "org/model:8b"
POOL = {"autoscale": True, "model": MODEL, "settings": {"engine": "simulated"}}
FIXED = {**POOL, "autoscale": False}


class Release:
    """An installed chart whose planner decides every second."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace

    def install(self, pools: Mapping[str, Any], routers: int = 1, **autoscaling: int) -> None:
        router = {"replicas": routers, "settings": {"planner-interval-secs": 1}}
        values = {"workers": pools, "autoscaling": autoscaling, "router": router}
        self.namespace.install(SMALL, values)

    def start(self, pools: Mapping[str, Any], **options: int) -> None:
        self.install(pools, **options)
        self.namespace.wait_for_rollout()

    def replicas(self, pool: str = "pool") -> int:
        return self.namespace.replicas(f"deployment/starling-{pool}")

    def scale(self, count: int, pool: str = "pool") -> None:
        self.namespace.kubectl("scale", f"deployment/starling-{pool}", f"--replicas={count}")

    def workers(self) -> set[str]:
        return set(self.namespace.pods(WORKERS))

    def query(self, command: str) -> Any:
        gateway = "deployment/starling-gateway"
        return json.loads(self.namespace.exec(gateway, "starling", command, "--json"))

    def draining(self) -> set[str]:
        rows = self.query("instances")
        nodes = {row["node"] for row in rows if row["lifecycle"] in ("draining", "drained")}
        return {node for node in nodes if node.startswith("starling-pool-")}

    def deleted_by_planner(self) -> set[str]:
        log = self.namespace.kubectl("logs", f"--selector={ROUTERS}", "--tail=-1")
        lines = [line for line in log.splitlines() if "deleted drained pod" in line]
        return set(re.findall(r'"pod":"(.*?)"', "".join(lines)))

    def forbid_changes(self) -> None:
        """Until the next `install`, the planner can drain a worker but cannot remove it."""
        kubectl = self.namespace.kubectl
        account = f"--serviceaccount={self.namespace.name}:starling-planner"
        kubectl("delete", "rolebinding", "starling-planner")
        kubectl("create", "role", "read", "--verb=get,list", "--resource=deployments/scale,pods")
        kubectl("create", "rolebinding", "read", "--role=read", account)

    def failed_plan(self, error: str) -> Any:
        """Waits until `starling plan` reports a change that failed with `error`."""

        def find() -> Any:
            plans = self.query("plan")["plans"]
            return next((plan for plan in plans if error in json.dumps(plan["history"])), None)

        return poll(find, f"the error '{error}'")


@pytest.fixture
def release(namespace: Namespace) -> Release:
    return Release(namespace)


def test_planner_removes_the_drained_pods_down_to_zero_and_restarts_on_request(
    release: Release,
) -> None:
    release.start({"pool": {**FIXED, "replicas": 3}})
    workers = release.workers()

    release.install({"pool": POOL}, minReplicas=0, idleTimeoutSeconds=5)
    poll(lambda: release.replicas() == 0, "no replicas")
    release.namespace.wait_for_rollout()
    assert release.deleted_by_planner() == workers, "Kubernetes must remove no serving pod"

    release.install({"pool": POOL}, minReplicas=0, idleTimeoutSeconds=5)
    assert release.replicas() == 0, "an upgrade keeps the planner's count"

    gateway = release.namespace.connect()
    assert gateway.model == MODEL
    assert gateway.request("/health").status == 200
    assert gateway.complete("hello").usage["completion_tokens"] > 0


def test_planner_adds_each_worker_to_the_deployment_of_its_role(release: Release) -> None:
    roles = ("prefill", "decode")
    release.install({role: {**FIXED, "role": role, "replicas": 0} for role in roles})

    pools = {role: {**POOL, "role": role} for role in roles}
    release.install(pools, minReplicas=2, maxReplicas=3)
    release.namespace.wait_for_pods(3, WORKERS)
    assert [release.replicas(pool) for pool in pools] == [1, 2]


def test_planner_scales_a_leader_worker_set_by_whole_groups(release: Release) -> None:
    namespace = release.namespace
    engine = {"image": PYTHON_IMAGE, "command": ["vllm", "serve", "/model"]}
    pool = {"model": MODEL, "groupSize": 2, "engine": engine}
    leader_worker_set.require_definition()
    release.install({"pool": {**pool, "replicas": 2}})
    leader_worker_set.create_pods(namespace, "starling-pool")
    namespace.wait_for_pods(4, WORKERS)
    poll(lambda: all(map(is_ready, namespace.pods().values())), "both groups")

    release.start({"pool": {**pool, "autoscale": True}})
    poll(lambda: namespace.replicas("leaderworkerset/starling-pool") == 1, "the lower count")
    assert release.workers() - release.draining() - {"starling-pool-1-1"} == {
        "starling-pool-0",
        "starling-pool-0-1",
    }
    namespace.kubectl("delete", "pods", f"--selector={leader_worker_set.LABEL}group-index=1")
    assert namespace.connect().complete("hello").text

    release.install({"pool": {**pool, "autoscale": True}}, minReplicas=2)
    poll(lambda: namespace.replicas("leaderworkerset/starling-pool") == 2, "one more group")


def test_next_leader_deletes_the_pod_that_the_previous_leader_drained(release: Release) -> None:
    release.start({"pool": POOL}, routers=2)
    release.forbid_changes()
    release.scale(2)
    plan = release.failed_plan("grant get and patch on deployments/scale")
    [kept] = release.workers() - release.draining()
    release.namespace.kubectl("delete", "pod", plan["leader"], "--now")

    release.install({"pool": POOL}, routers=2)
    poll(lambda: release.replicas() == 1 and release.workers() == {kept}, "only the serving pod")


def test_scale_down_waits_for_a_stalled_rollout(release: Release) -> None:
    release.start({"pool": {**FIXED, "replicas": 2}})
    workers = release.workers()

    release.install(
        {"pool": {**POOL, "podSpec": {"nodeSelector": {"starling/machine": "missing"}}}}
    )
    release.namespace.kubectl("rollout", "status", "deployment/starling-router")
    release.failed_plan("a rollout is in progress")
    assert not release.draining()
    assert release.replicas() == 2
    assert workers <= release.workers()

    release.install({"pool": POOL})
    poll(lambda: release.replicas() == 1, "the lower replica count")
    deleted = poll(release.deleted_by_planner, "the drained pod's deletion")
    poll(lambda: release.workers() == workers - deleted, "only the serving pod")


def test_worker_outside_the_deployment_is_not_drained(release: Release) -> None:
    release.start({"pool": POOL})
    [pod] = release.namespace.pods(WORKERS).values()

    # The name fits the Deployment and sorts first, so the planner selects this worker first.
    labels = pod["metadata"]["labels"] | {"starling/pool": "other"}
    release.namespace.apply({**pod, "metadata": {"name": "starling-pool-0-0", "labels": labels}})
    release.failed_plan("no running pod named starling-pool-0-0")
    poll(lambda: release.workers() == {"starling-pool-0-0"}, "the other worker's removal")


def test_drained_pod_is_deleted_after_it_leaves_the_deployment(release: Release) -> None:
    release.start({"pool": POOL})
    release.forbid_changes()
    release.scale(2)
    release.failed_plan("grant get and patch on deployments/scale")
    [drained] = release.draining()
    release.namespace.kubectl("label", "pod", drained, "starling/pool-")

    release.install({"pool": POOL})
    poll(lambda: drained not in release.workers(), "the pod's deletion")


def test_failing_deployment_does_not_block_the_others(release: Release) -> None:
    roles = ("prefill", "decode")
    pools = {role: {**POOL, "role": role, **PENDING["workerDefaults"]} for role in roles}
    release.install(pools)
    # The chart lists Deployments by name, so the planner tries this one first.
    release.namespace.kubectl("delete", "deployment/starling-decode")
    release.scale(0, "prefill")
    release.namespace.kubectl("rollout", "status", "deployment/starling-gateway")

    release.failed_plan("Deployment starling-decode: ")
    poll(lambda: release.replicas("prefill") == 1, "a prefill worker")


def test_service_account_can_scale_only_autoscaled_pools(namespace: Namespace) -> None:
    namespace.install(PENDING, {"workers": {"pool": POOL, "fixed": FIXED}})
    account = f"--as=system:serviceaccount:{namespace.name}:starling-planner"
    scale = ["--subresource=scale", "--type=merge", '--patch={"spec": {"replicas": 2}}']
    namespace.kubectl(account, "patch", "deployment/starling-pool", *scale)
    for command in (
        ["patch", "deployment/starling-fixed", *scale],
        ["patch", "deployment/starling-gateway", *scale],
        ["patch", "deployment/starling-pool", *scale[1:]],
        ["get", "secrets"],
    ):
        with pytest.raises(CommandError, match="forbidden"):
            namespace.kubectl(account, *command)


def test_autoscaled_pool_requires_a_model(namespace: Namespace) -> None:
    with pytest.raises(CommandError, match=r"requires workers\.pool\.model"):
        namespace.install({"workers": {"pool": {**POOL, "model": ""}}})
