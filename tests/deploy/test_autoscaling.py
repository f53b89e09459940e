"""The planner scales the chart's Deployments on a real API server, under the chart's RBAC.

The routers get their planner flags and service account from the installed chart. The real
controllers create and delete the worker pods, and the tests run a local node for each.
"""

import json
import shutil
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import leader_worker_set
from control_plane import CommandError, Namespace
from harness import ROOT, Cluster, Node, model_dir, wait_until

MODEL = "org/model:8b"
POOL = {"autoscale": True, "model": MODEL, "settings": {"engine": "simulated"}}
READY = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}
# Runs "$@" with the directory $0 mounted where a pod finds its service account.
WITH_SERVICE_ACCOUNT = """
mount -t tmpfs tmpfs /var/run
mkdir -p /var/run/secrets/kubernetes.io
ln -s "$0" /var/run/secrets/kubernetes.io/serviceaccount
exec "$@"
"""


class Router(Node):
    """A node with the in-cluster credentials in the directory $HOME."""

    def spawn(self) -> None:
        unshare = ["unshare", "--map-root-user", "--mount"]
        self.command = [
            *unshare,
            "sh",
            "-ec",
            WITH_SERVICE_ACCOUNT,
            self.env["HOME"],
            *self.command,
        ]
        super().spawn()


def flags(pod_spec: Any, *prefixes: str) -> list[str]:
    return [flag for flag in pod_spec["containers"][0]["args"] if flag.startswith(prefixes)]


class Release:
    """An installed chart whose nodes run on loopback."""

    def __init__(self, namespace: Namespace, cluster: Cluster) -> None:
        self.namespace = namespace
        self.cluster = cluster
        self.gateway = cluster.up("--role=gateway")
        self.workers: dict[str, Node] = {}
        namespace.control_plane.start_controllers()

    def install(self, pools: Mapping[str, Any], **autoscaling: int) -> None:
        router = {"settings": {"planner-interval-secs": 1}}
        self.namespace.install({"workers": pools, "autoscaling": autoscaling, "router": router})

    def start_router(self) -> Node:
        spec = self.namespace.get("deployment", "starling-router")["spec"]["template"]["spec"]
        assert spec["automountServiceAccountToken"]
        control_plane = self.namespace.control_plane
        home = self.cluster.dir / f"account{len(self.cluster.processes)}"
        home.mkdir()
        token = self.namespace.kubectl("create", "token", spec["serviceAccountName"])
        (home / "token").write_text(token.strip())
        (home / "namespace").write_text(self.namespace.name)
        shutil.copy(control_plane.ca_file, home / "ca.crt")
        env = {
            "HOME": str(home),
            "KUBECONFIG": "",
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": str(control_plane.port),
        }
        arguments = flags(spec, "--role", "--planner")
        return self.cluster.start(Router, "join", self.gateway.address, *arguments, env=env)

    def replicas(self, pool: str) -> int:
        return int(self.namespace.get("deployment", f"starling-{pool}")["spec"]["replicas"])

    def pods(self) -> dict[str, Any]:
        pods = self.namespace.get("pods", "--selector=app.kubernetes.io/component=worker")["items"]
        return {pod["metadata"]["name"]: pod for pod in pods}

    def start_workers(self, total: int) -> None:
        """Waits until there are `total` worker pods and starts the new ones."""
        pods = wait_until(lambda: len(pods := self.pods()) == total and pods, f"{total} pods")
        for name in pods.keys() - self.workers.keys():
            arguments = flags(pods[name]["spec"], "--role", "--worker", "--served", "--engine")
            self.workers[name] = self.cluster.join(self.gateway, f"--name={name}", *arguments)
            patch = ["--subresource=status", "--type=merge", f"--patch={json.dumps(READY)}"]
            self.namespace.kubectl("patch", "pod", name, *patch)

    def deleted_worker(self) -> str:
        """Waits until one running pod is deleted and checks that it is the drained one.

        The planner drains no further worker until this one stops.
        """
        [name] = wait_until(lambda: self.workers.keys() - self.pods().keys(), "a pod's deletion")
        assert wait_until(self.draining, "a drained worker") == {name}
        return name

    def stop_worker(self, name: str) -> None:
        assert self.workers.pop(name).terminate() == 0
        wait_until(lambda: name not in self.draining(), f"{name} to leave")

    def draining(self) -> set[str]:
        rows = self.gateway.cli_json("instances")
        return {row["node"] for row in rows if row["lifecycle"] in ("draining", "drained")}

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
            plans = self.gateway.cli_json("plan")["plans"]
            return next((plan for plan in plans if error in json.dumps(plan["history"])), None)

        return wait_until(find, f"the error '{error}'")


@pytest.fixture
def release(namespace: Namespace) -> Iterator[Release]:
    with Cluster() as cluster:
        yield Release(namespace, cluster)
        # Captured output appears only if the test failed.
        for process in cluster.processes:
            print(f"--- {process.log_file.name}\n{process.log_tail()}")


def test_planner_removes_the_drained_pods_down_to_zero_and_restarts_on_request(
    release: Release,
) -> None:
    release.install({"pool": POOL}, minReplicas=0, idleTimeoutSeconds=5)
    release.namespace.kubectl("scale", "deployment/starling-pool", "--replicas=4")
    release.start_workers(4)
    release.start_router()
    for remaining in (3, 2, 1, 0):
        name = release.deleted_worker()
        wait_until(lambda count=remaining: release.replicas("pool") == count, "the lower count")
        kept = release.workers.keys() - {name}
        wait_until(lambda kept=kept: release.pods().keys() == kept, "only the serving pods")
        release.stop_worker(name)

    release.install({"pool": POOL}, minReplicas=0, idleTimeoutSeconds=6)
    assert release.replicas("pool") == 0, "an upgrade keeps the planner's count"
    assert release.gateway.model == MODEL
    assert release.gateway.request("/health").status == 200
    with ThreadPoolExecutor() as threads:
        held = threads.submit(release.gateway.complete, "hello")
        release.start_workers(1)
        assert held.result().usage["completion_tokens"] > 0


def test_planner_adds_each_worker_to_the_deployment_of_its_role(release: Release) -> None:
    pools = {role: {**POOL, "role": role} for role in ("prefill", "decode")}
    release.install(pools, minReplicas=2)
    for pool in pools:
        release.namespace.kubectl("scale", f"deployment/starling-{pool}", "--replicas=0")
    wait_until(lambda: not release.pods(), "no pods")
    release.start_router()
    wait_until(lambda: [release.replicas(pool) for pool in pools] == [1, 1], "a worker per role")
    release.start_workers(2)
    release.start_workers(3)
    assert [release.replicas(pool) for pool in pools] == [1, 2]


def test_planner_scales_a_leader_worker_set_by_whole_groups(release: Release) -> None:
    namespace = release.namespace
    engine = [str(ROOT / "tests/system/support/fake_vllm.py"), "serve", str(model_dir())]
    pool = {**POOL, "groupSize": 2, "settings": {"engine": "vllm"}, "engine": {"command": engine}}
    leader_worker_set.install_definition(namespace)
    release.install({"pool": pool})
    namespace.kubectl("scale", "leaderworkerset/starling-pool", "--replicas=3")

    for pod in leader_worker_set.create_pods(namespace, "starling-pool"):
        name = pod["metadata"]["name"]
        prefixes = ("--name", "--role", "--served", "--engine")
        arguments = [flag for flag in leader_worker_set.arguments(pod) if flag.startswith(prefixes)]
        env = {"HOME": str(release.cluster.dir), "NODE": name}
        release.workers[name] = release.cluster.join(
            release.gateway, *arguments, "--", *engine, env=env, wait=False
        )
    release.cluster.wait_ready()

    def replicas() -> int:
        return int(namespace.get("leaderworkerset", "starling-pool")["spec"]["replicas"])

    router = release.start_router()
    for last in (2, 1):
        wait_until(lambda last=last: replicas() == last, "the lower count")
        leader = f"starling-pool-{last}"
        assert release.draining() == {leader}
        for name in (leader, f"{leader}-1"):
            namespace.kubectl("delete", "pod", name)
            release.stop_worker(name)
    assert router.terminate() == 0

    release.install({"pool": pool}, minReplicas=2)
    assert replicas() == 1
    release.start_router()
    wait_until(lambda: replicas() == 2, "one more group")


def test_next_leader_deletes_the_pod_that_a_dead_leader_drained(release: Release) -> None:
    release.install({"pool": POOL})
    release.namespace.kubectl("scale", "deployment/starling-pool", "--replicas=2")
    release.start_workers(2)
    release.forbid_changes()
    routers = {router.name: router for router in (release.start_router(), release.start_router())}
    plan = release.failed_plan("grant get and patch on deployments/scale")
    [drained] = release.draining()
    routers[plan["leader"]].kill()

    release.install({"pool": POOL})
    assert release.deleted_worker() == drained
    wait_until(lambda: release.replicas("pool") == 1, "the lower replica count")


def test_scale_down_waits_for_a_stalled_rollout(release: Release) -> None:
    release.install({"pool": POOL})
    release.namespace.kubectl("scale", "deployment/starling-pool", "--replicas=2")
    release.start_workers(2)
    # The new pod never starts, so the rollout stalls.
    release.install({"pool": {**POOL, "podLabels": {"revision": "2"}}})
    wait_until(lambda: len(release.pods()) == 3, "the rollout")
    release.start_router()
    release.failed_plan("a rollout is in progress")
    assert not release.draining()
    assert release.replicas("pool") == 2
    assert release.workers.keys() <= release.pods().keys()

    release.install({"pool": POOL})
    release.deleted_worker()
    wait_until(lambda: release.replicas("pool") == 1, "the lower replica count")


def test_worker_without_a_pod_is_not_drained(release: Release) -> None:
    release.install({"pool": POOL})
    release.start_workers(1)
    # The name fits the Deployment and sorts first, so the planner selects this worker first.
    name = "--name=starling-pool-0-0"
    release.cluster.join(
        release.gateway, name, "--workers=1", "--engine=simulated", f"--served-model-name={MODEL}"
    )
    release.start_router()
    release.failed_plan("no running pod named starling-pool-0-0")
    release.deleted_worker()


def test_drained_pod_is_deleted_after_it_leaves_the_deployment(release: Release) -> None:
    release.install({"pool": POOL})
    release.namespace.kubectl("scale", "deployment/starling-pool", "--replicas=2")
    release.start_workers(2)
    release.forbid_changes()
    release.start_router()
    release.failed_plan("grant get and patch on deployments/scale")
    [drained] = release.draining()
    release.namespace.kubectl("label", "pod", drained, "app.kubernetes.io/instance-")

    release.install({"pool": POOL})
    assert release.deleted_worker() == drained


def test_failing_deployment_does_not_block_the_others(release: Release) -> None:
    release.install({role: {**POOL, "role": role} for role in ("prefill", "decode")})
    release.namespace.kubectl("scale", "deployment/starling-prefill", "--replicas=0")
    # The chart lists Deployments by name, so the planner tries this one first.
    release.namespace.kubectl("delete", "deployment/starling-decode")
    release.start_router()
    release.failed_plan("Deployment starling-decode: ")
    assert release.replicas("prefill") == 1


def test_service_account_can_scale_only_autoscaled_pools(namespace: Namespace) -> None:
    namespace.install({"workers": {"pool": POOL, "fixed": {**POOL, "autoscale": False}}})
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
