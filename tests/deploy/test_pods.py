"""The chart's pods, run as local processes with their rendered commands, volumes and probes."""

import json
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from control_plane import CommandError, Namespace, run
from harness import ROOT, HttpError, model_dir, starling_binary, wait_until
from kubelet import Kubelet, Pod

COMPONENT = "app.kubernetes.io/component"
SIMULATED = {"settings": {"engine": "simulated", "kv-cache-memory-mib": 64}}
SINGLE = {"gateway": {"replicas": 1, "preStopSeconds": 0}, "router": {"replicas": 1}}


@pytest.fixture
def kubelet(
    namespace: Namespace, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Kubelet]:
    kubelet = Kubelet(namespace, tmp_path, getattr(request, "param", "10.244.0.0/24"))
    yield kubelet
    kubelet.close()


def start_pods(kubelet: Kubelet) -> Pod:
    """Waits until all pods are ready and know each other, and returns a gateway."""
    kubelet.sync()
    for pod in kubelet.pods:
        pod.wait_ready()
    gateway = kubelet.select({COMPONENT: "gateway"})[0]
    names = {pod.name for pod in kubelet.pods}
    wait_until(lambda: alive_nodes(gateway) == names, "every node to join")
    return gateway


def alive_nodes(pod: Pod) -> set[str]:
    rows = [line.split() for line in pod.exec("starling", "nodes").splitlines()]
    return {row[0] for row in rows if "alive" in row}


def listening_ports(pod: Pod) -> set[tuple[str, int]]:
    """Returns the ports that other pods can reach."""
    sockets = run("ss", "-N", pod.netns, "-Hlntu", "not src 127.0.0.1")
    rows = [line.split() for line in sockets.splitlines()]
    return {(row[0].upper(), int(row[4].rpartition(":")[2])) for row in rows}


@pytest.mark.parametrize("kubelet", ["10.244.0.0/24", "fd00:244::/64"], indirect=True)
def test_disaggregated_pools_serve_on_declared_ports(kubelet: Kubelet) -> None:
    workers = {role: {"role": role, **SIMULATED} for role in ("prefill", "decode")}
    kubelet.namespace.install({**SINGLE, "workers": workers, "ports": {"kv": 7555}})
    gateway = start_pods(kubelet)
    [decode] = kubelet.select({"starling/pool": "decode"})

    with pytest.raises(HttpError, match="401"):
        gateway.complete("Hello", {"authorization": "Bearer another-key"})
    assert gateway.complete("Hello").text

    prompts = (f"{index} " * 600 for index in range(10_000))

    def prefills_remotely() -> float:
        gateway.complete(next(prompts))
        metric = "starling_worker_remote_kv_requests_total"
        return decode.metric(metric, kind="remote_prefill", outcome="complete")

    wait_until(prefills_remotely, "a KV transfer between pods")
    allowed = {
        (port["protocol"], port["port"])
        for policy in kubelet.namespace.get("networkpolicies")["items"]
        for rule in policy["spec"]["ingress"]
        for port in rule["ports"]
    }
    for pod in kubelet.pods:
        declared = {(port["protocol"], port["containerPort"]) for port in pod.container["ports"]}
        assert listening_ports(pod) == declared <= allowed


def test_engine_pod_is_live_while_loading_and_gets_the_connector(kubelet: Kubelet) -> None:
    home = kubelet.directory / "home"
    weights = shutil.ignore_patterns("*.safetensors")
    shutil.copytree(model_dir(), home / "model", ignore=weights)
    shutil.copy(ROOT / "tests/system/support/fake_vllm.py", home / "vllm")
    # vLLM's image has msgspec.
    site_packages = home / f".local/lib/python3.{sys.version_info.minor}/site-packages"
    shutil.copytree(Path(msgspec.__file__).parent, site_packages / "msgspec")
    (home / "loading").touch()
    home.chmod(0o777)
    command = ["/var/cache/starling/vllm", "serve", "/var/cache/starling/model"]
    pool = {
        "model": "org/name",
        "engine": {"image": "engine", "command": command},
        "cacheVolume": {"persistentVolumeClaim": {"claimName": "home"}},
    }
    kubelet.namespace.install({**SINGLE, "workers": {"vllm": pool}})
    kubelet.sync()
    [worker] = kubelet.select({COMPONENT: "worker"})
    [gateway] = kubelet.select({COMPONENT: "gateway"})

    wait_until(lambda: worker.probe("liveness") and (home / "engine.json").exists(), "the engine")
    assert not worker.probe("startup") and not worker.probe("readiness")
    wait_until(lambda: gateway.probe("startup"), "the gateway to start without workers")
    engine = json.loads((home / "engine.json").read_text())
    assert engine["kv_transfer_config"]["kv_connector"] == "StarlingConnector"

    (home / "loading").unlink()
    start_pods(kubelet)
    assert gateway.complete("Hello", model="org/name").text
    assert kubelet.delete(worker) == 0


def test_stream_survives_the_replacement_of_each_pod(kubelet: Kubelet) -> None:
    kubelet.namespace.install({**SINGLE, "workers": {"pool": {"replicas": 2, **SIMULATED}}})
    for component in ("router", "worker", "gateway"):
        gateway = start_pods(kubelet)
        stream = gateway.stream("Hello", max_tokens=600, ignore_eos=True)
        next(stream)
        pods = kubelet.select({COMPONENT: component})
        busiest = max(pods, key=lambda pod: pod.metric("starling_worker_sequences_running"))
        with ThreadPoolExecutor(1) as reader:
            completion = reader.submit(stream.finish)
            assert kubelet.delete(busiest) == 0
            assert completion.result().usage["completion_tokens"] == 600
    assert start_pods(kubelet).complete("Hello").text


def test_cluster_key_rotates_through_its_secret(kubelet: Kubelet) -> None:
    def generate_key(name: str) -> str:
        run(starling_binary(), "keys", "new", kubelet.directory / name)
        return (kubelet.directory / name).read_text()

    def update_secret(key: str) -> None:
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}}
        kubelet.namespace.apply({**secret, "stringData": {"cluster.key": key}})
        for pod in kubelet.pods:
            pod.sync_volumes()

    def replace_worker() -> None:
        kubelet.delete(*kubelet.select({COMPONENT: "worker"}))
        start_pods(kubelet)

    def list_keys() -> set[tuple[str, ...]]:
        nodes = json.loads(gateway.exec("starling", "keys", "list", "--json"))["nodes"]
        return {tuple(node["keys"]) for node in nodes}

    def rotate(script: str, stdin: str = "") -> None:
        with pytest.raises(CommandError, match="is read-only; put the new key in the Secret"):
            gateway.exec("sh", "-c", script, stdin=stdin)

    update_secret(generate_key("old.key"))
    values = {"clusterKey": {"existingSecret": "key"}, "workers": {"pool": SIMULATED}}
    kubelet.namespace.install({**SINGLE, **values})
    gateway = start_pods(kubelet)

    key = generate_key("new.key")
    rotate("umask 077; cat >/tmp/new.key; starling keys add /tmp/new.key", stdin=key)
    [(old, new)] = list_keys()
    rotate(f"starling keys use {new}")
    replace_worker()
    update_secret(key)
    rotate(f"starling keys remove {old}")
    replace_worker()
    assert list_keys() == {(new,)}
    assert gateway.complete("Hello").text


def test_gateway_serves_https_with_a_tls_secret(kubelet: Kubelet) -> None:
    cert = kubelet.directory / "tls.crt"
    key = kubelet.directory / "tls.key"
    run("openssl", "req", "-x509", "-noenc", "-subj=/CN=starling", "-out", cert, "-keyout", key)
    kubelet.namespace.kubectl("create", "secret", "tls", "tls", "--cert", cert, "--key", key)
    values = {"gateway": {"replicas": 1, "tlsSecret": "tls"}, "workers": {"pool": SIMULATED}}
    kubelet.namespace.install({**SINGLE, **values})
    gateway = start_pods(kubelet)
    assert gateway.container["readinessProbe"]["httpGet"]["scheme"] == "HTTPS"
    assert gateway.complete("Hello").text


def test_world_readable_secret_is_refused_with_the_remedy(kubelet: Kubelet) -> None:
    kubelet.namespace.install({**SINGLE, "gateway": {"replicas": 0}})
    kubelet.sync()
    [router] = kubelet.pods
    router.process.kill()
    (router.volume("cluster-key") / "cluster.key").chmod(0o644)
    router.start()
    assert router.process.child.wait(60) == 1
    assert "defaultMode 0440" in router.process.log()
