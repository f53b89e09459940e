"""The Helm chart, installed on a real API server."""

from typing import Any

import pytest

import leader_worker_set
from control_plane import CHART, TOOLS, CommandError, Namespace, run
from harness import wait_until

PROMETHEUS = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}
# Stands in for the Prometheus Operator's definition, without its schema.
SERVICE_MONITOR_CRD = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "servicemonitors.monitoring.coreos.com"},
    "spec": {
        "group": "monitoring.coreos.com",
        "scope": "Namespaced",
        "names": {"kind": "ServiceMonitor", "plural": "servicemonitors"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {
                    "openAPIV3Schema": {
                        "type": "object",
                        "x-kubernetes-preserve-unknown-fields": True,
                    }
                },
            }
        ],
    },
}


def wait_for_pods(namespace: Namespace, count: int) -> list[Any]:
    namespace.control_plane.start_controllers()
    wait_until(lambda: len(namespace.get("pods")["items"]) == count, f"{count} pods")
    return list(namespace.get("pods")["items"])


def select(labels: dict[str, str], objects: list[Any]) -> list[Any]:
    return [item for item in objects if labels.items() <= item["metadata"]["labels"].items()]


@pytest.mark.parametrize(
    ("example", "gpus"),
    [("simulated", []), ("aggregated", ["1", "1"]), ("disaggregated", ["2", "2", "2"])],
)
def test_example_pods_are_admitted_and_have_one_disruption_budget(
    namespace: Namespace, example: str, gpus: list[str]
) -> None:
    run(TOOLS / "helm", "lint", "--strict", CHART, f"--values={CHART}/examples/{example}.yaml")
    namespace.install(example=example)
    replicas = sum(item["spec"]["replicas"] for item in namespace.get("deployments")["items"])
    pods = wait_for_pods(namespace, replicas)

    requests = [pod["spec"]["containers"][0]["resources"]["requests"] for pod in pods]
    assert [
        request["nvidia.com/gpu"] for request in requests if "nvidia.com/gpu" in request
    ] == gpus
    covered = [
        pod["metadata"]["name"]
        for budget in namespace.get("poddisruptionbudgets")["items"]
        for pod in select(budget["spec"]["selector"]["matchLabels"], pods)
    ]
    assert sorted(covered) == sorted(pod["metadata"]["name"] for pod in pods)


def test_rdma_example_may_lock_memory_and_uses_the_images_ucx(namespace: Namespace) -> None:
    run(TOOLS / "helm", "lint", "--strict", CHART, f"--values={CHART}/examples/rdma.yaml")
    namespace.install(example="rdma")

    templates = [item["spec"]["template"] for item in namespace.get("deployments")["items"]]
    pools = [each["spec"] for each in templates if "initContainers" in each["spec"]]
    assert len(pools) == 2
    for pool in pools:
        [container] = pool["containers"]
        assert "/opt/starling/ucx" in pool["initContainers"][0]["command"]
        assert any("/opt/starling/ucx/lib" in argument for argument in container["args"])
        assert container["securityContext"]["capabilities"]["add"] == ["IPC_LOCK"]
        assert container["resources"]["limits"]["rdma/ib"] == "1"


def test_multi_node_example_gives_each_pod_its_group_and_rank(namespace: Namespace) -> None:
    run(TOOLS / "helm", "lint", "--strict", CHART, f"--values={CHART}/examples/multi-node.yaml")
    leader_worker_set.install_definition(namespace)
    namespace.install(example="multi-node")
    pods = leader_worker_set.create_pods(namespace, "starling-deepseek")

    prefix = "--engine-group"
    assert [
        [flag for flag in leader_worker_set.arguments(pod) if flag.startswith(prefix)]
        for pod in pods
    ] == [
        [f"{prefix}=starling-deepseek-{group}", f"{prefix}-rank={rank}", f"{prefix}-size=2"]
        for group in range(2)
        for rank in range(2)
    ]

    policy = namespace.get("networkpolicy", "starling-deepseek")["spec"]
    [[source]] = [rule["from"] for rule in policy["ingress"] if "ports" not in rule]
    everything = namespace.get("pods")["items"]
    for selector in (policy["podSelector"], source["podSelector"]):
        assert len(select(selector["matchLabels"], everything)) == len(pods)


def test_upgrade_keeps_generated_keys(namespace: Namespace) -> None:
    def read_keys() -> list[Any]:
        secrets = namespace.get("secrets", "starling-cluster-key", "starling-api-keys")
        return [secret["data"] for secret in secrets["items"]]

    namespace.install()
    keys = read_keys()
    namespace.install({"gateway": {"replicas": 3}})
    assert read_keys() == keys


def test_service_monitor_scrapes_each_pod_once(namespace: Namespace) -> None:
    namespace.apply(SERVICE_MONITOR_CRD)
    namespace.kubectl("wait", "--for=condition=Established", "crd", "--all")
    values = {
        "serviceMonitor": {"enabled": True},
        "networkPolicy": {"monitoring": [PROMETHEUS]},
        "gateway": {"tlsSecret": "certificate"},
    }
    namespace.install(values, example="simulated")
    pods = wait_for_pods(namespace, 6)

    monitor = namespace.get("servicemonitor", "starling-metrics")["spec"]
    [service] = select(monitor["selector"]["matchLabels"], namespace.get("services")["items"])
    targets = {port["name"]: port["targetPort"] for port in service["spec"]["ports"]}
    assert select(service["spec"]["selector"], pods) == pods
    for pod in pods:
        [container] = pod["spec"]["containers"]
        ports = {port["name"] for port in container["ports"]}
        [endpoint] = [item for item in monitor["endpoints"] if targets[item["port"]] in ports]
        scheme = container["livenessProbe"]["httpGet"]["scheme"]
        assert endpoint.get("scheme", "http") == scheme.lower()


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"gateway": {"replica": 3}}, "/gateway/replica"),
        ({"workers": {"a": {"role": "encode"}}}, "/workers/a/role"),
        ({"workers": {"router": {}}}, "router"),
        ({"workers": {"a" * 23: {}}}, "shorten the release or pool name"),
        ({"workers": {"a": {"groupSize": 2}}}, "requires engine.command"),
        ({"settings": {"bind": "0.0.0.0:1"}}, "the chart sets --bind"),
        ({"serviceMonitor": {"enabled": True}}, "networkPolicy.monitoring"),
    ],
)
def test_invalid_values_are_rejected(namespace: Namespace, values: Any, message: str) -> None:
    with pytest.raises(CommandError, match=message):
        namespace.install(values)
