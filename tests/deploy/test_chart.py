"""The Helm chart, installed on a real API server."""

import json
from collections import defaultdict
from typing import Any

import pytest
import yaml

import leader_worker_set
from commands import CHART, TOOLS, CommandError, run
from namespace import WORKERS, Namespace

# Keeps the examples from downloading models on a cluster that has GPUs.
UNSCHEDULED = {"podDefaults": {"podSpec": {"nodeSelector": {"starling/machine": "missing"}}}}
PROMETHEUS = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "monitoring"}}}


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
    namespace.install(UNSCHEDULED, example=example)
    replicas = sum(item["spec"]["replicas"] for item in namespace.get("deployments")["items"])
    pods = list(namespace.wait_for_pods(replicas).values())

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
    namespace.install(UNSCHEDULED, example="rdma")

    templates = [item["spec"]["template"] for item in namespace.get("deployments")["items"]]
    pools = [each["spec"] for each in templates if "initContainers" in each["spec"]]
    assert len(pools) == 2
    for pool in pools:
        [container] = pool["containers"]
        assert "/opt/starling/ucx" in pool["initContainers"][0]["command"]
        # The binary finds UCX at ../ucx.
        assert container["command"][0] == "/opt/starling/bin/starling"
        assert not any("ucx-lib" in argument for argument in container["args"])
        assert container["securityContext"]["capabilities"]["add"] == ["IPC_LOCK"]
        assert container["resources"]["limits"]["rdma/ib"] == "1"


@pytest.mark.parametrize(
    ("strategy", "expected"),
    [
        ({}, ("25%", 0)),
        ({"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 2}}, (0, 2)),
        ({"rollingUpdate": {"maxSurge": 0}}, (0, 1)),
        ({"rollingUpdateConfiguration": {"maxSurge": 1}}, (1, 0)),
    ],
)
def test_strategy_means_the_same_for_both_kinds_of_workload(
    namespace: Namespace, strategy: Any, expected: Any
) -> None:
    leader_worker_set.require_definition()
    namespace.install(UNSCHEDULED, {"podDefaults": {"strategy": strategy}}, example="multi-node")

    deployment = namespace.get("deployment/starling-router")["spec"]["strategy"]
    group = namespace.get("leaderworkerset/starling-deepseek")["spec"]["rolloutStrategy"]
    for update in (deployment["rollingUpdate"], group["rollingUpdateConfiguration"]):
        assert (update["maxSurge"], update["maxUnavailable"]) == expected


def test_multi_node_example_admits_all_traffic_between_its_ranks(namespace: Namespace) -> None:
    run(TOOLS / "helm", "lint", "--strict", CHART, f"--values={CHART}/examples/multi-node.yaml")
    leader_worker_set.require_definition()
    namespace.install(UNSCHEDULED, example="multi-node")
    leader_worker_set.create_pods(namespace, "starling-deepseek")
    pods = namespace.wait_for_pods(4, WORKERS)

    policy = namespace.get("networkpolicy", "starling-deepseek")["spec"]
    [[source]] = [rule["from"] for rule in policy["ingress"] if "ports" not in rule]
    everything = namespace.get("pods")["items"]
    for selector in (policy["podSelector"], source["podSelector"]):
        assert len(select(selector["matchLabels"], everything)) == len(pods)


def test_upgrade_keeps_generated_keys(namespace: Namespace) -> None:
    def read_keys() -> list[Any]:
        secrets = namespace.get("secrets", "starling-cluster-key", "starling-api-keys")
        return [secret["data"] for secret in secrets["items"]]

    namespace.install(UNSCHEDULED)
    keys = read_keys()
    namespace.install(UNSCHEDULED, {"gateway": {"replicas": 4}})
    assert read_keys() == keys


@pytest.mark.parametrize("example", ["disaggregated", "multi-node"])
def test_only_gateways_get_the_api_keys(example: str) -> None:
    values = f"--values={CHART}/examples/{example}.yaml"
    manifests = run(TOOLS / "helm", "template", CHART, values).split("\n---")
    nodes = [manifest for manifest in manifests if "--role=" in manifest]

    assert {"--role=gateway" in node for node in nodes} == {True, False}
    for node in nodes:
        assert ("api-keys" in node) == ("--role=gateway" in node)


@pytest.mark.parametrize("has_keys", [True, False])
def test_nodes_opt_out_of_api_keys_only_if_the_values_do(has_keys: bool) -> None:
    flags = [f"--values={CHART}/examples/simulated.yaml", f"--set=apiKeys.enabled={has_keys}"]
    manifests = run(TOOLS / "helm", "template", CHART, *flags).split("\n---")
    nodes = [manifest for manifest in manifests if "--role=" in manifest]

    assert {"--allow-unauthenticated=on" in node for node in nodes} == {not has_keys}


@pytest.mark.parametrize("certificate", ["", "certificate"])
def test_service_monitor_scrapes_each_pod_once(certificate: str) -> None:
    values = {
        "serviceMonitor": {"enabled": True, "apiKeySecret": "scraper"},
        "networkPolicy": {"monitoring": [PROMETHEUS]},
        "gateway": {"tlsSecret": certificate},
    }
    files = [f"--values={CHART}/examples/simulated.yaml", "--values=-", "--namespace=team"]
    manifests = run(TOOLS / "helm", "template", "blue", CHART, *files, stdin=json.dumps(values))
    objects = defaultdict(list)
    for manifest in filter(None, yaml.safe_load_all(manifests)):
        objects[manifest["kind"]].append(manifest)

    pods = [deployment["spec"]["template"] for deployment in objects["Deployment"]]
    monitor = objects["ServiceMonitor"][0]["spec"]
    [service] = select(monitor["selector"]["matchLabels"], objects["Service"])
    targets = {port["name"]: port["targetPort"] for port in service["spec"]["ports"]}
    assert select(service["spec"]["selector"], pods) == pods
    for pod in pods:
        [container] = pod["spec"]["containers"]
        ports = {port["name"] for port in container["ports"]}
        component = pod["metadata"]["labels"]["app.kubernetes.io/component"]
        [endpoint] = [
            item
            for item in monitor["endpoints"]
            for rule in item["relabelings"][:1]
            if targets[item["port"]] in ports
            and (rule["regex"] == component) == (rule["action"] == "keep")
        ]
        assert ("authorization" in endpoint) == (component == "gateway")
        job = {"targetLabel": "job", "replacement": "team/blue-starling"}
        assert job in endpoint["relabelings"]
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
        ({"workers": {"a": {"groupSize": 2, "strategy": {"type": "Recreate"}}}}, "Recreate"),
        ({"settings": {"bind": "0.0.0.0:1"}}, "the chart sets --bind"),
        ({"serviceMonitor": {"enabled": True}}, "networkPolicy.monitoring"),
    ],
)
def test_invalid_values_are_rejected(namespace: Namespace, values: Any, message: str) -> None:
    with pytest.raises(CommandError, match=message):
        namespace.install(values)


def test_pod_spec_adds_any_field_and_keeps_the_charts_own() -> None:
    claims = [{"name": "nvlink", "resourceClaimTemplateName": "domain"}]
    values = f"--set-json=podDefaults.podSpec.resourceClaims={json.dumps(claims)}"
    example = f"--values={CHART}/examples/aggregated.yaml"
    objects = yaml.safe_load_all(run(TOOLS / "helm", "template", CHART, example, values))

    pods = [it["spec"]["template"]["spec"] for it in objects if it["kind"] == "Deployment"]
    assert pods
    assert all(pod["resourceClaims"] == claims and pod["containers"] for pod in pods)


@pytest.mark.parametrize("has_volume", [False, True])
def test_only_the_state_pod_may_write_and_workers_wait_for_it(has_volume: bool) -> None:
    volume = {"persistentVolumeClaim": {"claimName": "state"}} if has_volume else {}
    values = f"--set-json=stateVolume={json.dumps(volume)}"
    example = f"--values={CHART}/examples/simulated.yaml"
    objects = yaml.safe_load_all(run(TOOLS / "helm", "template", CHART, example, values))

    labels = {
        it["spec"]["selector"]["matchLabels"]["app.kubernetes.io/component"]: argument
        for it in objects
        if it["kind"] == "Deployment"
        for argument in it["spec"]["template"]["spec"]["containers"][0]["args"]
        if argument.startswith("--label=")
    }
    expected = dict.fromkeys(["gateway", "router", "worker"], "--label=writer=no")
    if has_volume:
        expected["state"] = "--label=writer=yes"
        expected["worker"] += ",wait-for-writer=yes"
    assert labels == expected


@pytest.mark.parametrize("has_store", [False, True])
def test_gateways_take_batch_files_only_with_a_store_that_outlives_them(has_store: bool) -> None:
    example = f"--values={CHART / 'examples' / 'simulated.yaml'}"
    store = ["--set=gateway.settings.actor-store=s3://bucket/starling"] if has_store else []
    manifests = run(TOOLS / "helm", "template", CHART, example, *store)
    assert manifests.count("--batch-store-size=0") == (0 if has_store else 1)
