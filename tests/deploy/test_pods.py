"""The chart's pods on a kubelet: ports, probes, volumes and Secrets."""

import json
import ssl
from urllib.request import Request, urlopen

import pytest

from commands import CommandError, run
from harness import HttpError, wait_until
from images import PYTHON_IMAGE
from namespace import GATEWAYS, ROUTERS, SMALL, WORKERS, Namespace, is_ready, poll

SIMULATED = {"model": "m", "settings": {"engine": "simulated", "kv-cache-memory-mib": 64}}
# The states of listening sockets in /proc/net, and the address 127.0.0.1 there.
LISTENING = {"tcp": "0A", "udp": "07"}
LOOPBACK = "0100007F"


def listening_ports(namespace: Namespace, pod: str) -> set[tuple[str, int]]:
    """Returns the ports that other pods can reach."""
    ports = set()
    for protocol, state in LISTENING.items():
        table = namespace.exec(pod, "cat", f"/proc/net/{protocol}", f"/proc/net/{protocol}6")
        for row in map(str.split, table.splitlines()):
            address, _, port = row[1].partition(":")
            if row[3] == state and address != LOOPBACK:
                ports.add((protocol.upper(), int(port, 16)))
    return ports


def test_disaggregated_pools_serve_on_declared_ports(namespace: Namespace) -> None:
    workers = {role: {"role": role, **SIMULATED} for role in ("prefill", "decode")}
    namespace.install(SMALL, {"workers": workers, "ports": {"kv": 7555}})
    namespace.wait_for_rollout()
    gateway = namespace.connect()
    decode = namespace.connect("deployment/starling-decode")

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
        for policy in namespace.get("networkpolicies")["items"]
        for rule in policy["spec"]["ingress"]
        for port in rule["ports"]
    }
    for name, pod in namespace.pods().items():
        [container] = pod["spec"]["containers"]
        declared = {(port["protocol"], port["containerPort"]) for port in container["ports"]}
        assert listening_ports(namespace, name) == declared <= allowed


def test_gateway_stays_ready_without_workers(namespace: Namespace) -> None:
    namespace.install(SMALL, {"workers": {"pool": SIMULATED}})
    namespace.wait_for_rollout()
    gateway = namespace.connect()
    assert gateway.complete("Hello").text

    namespace.kubectl("scale", "deployment/starling-pool", "--replicas=0")
    namespace.wait_for_rollout()
    response = gateway.send("/v1/completions", {"model": "m", "prompt": "Hello"}).getresponse()
    assert response.status == 503
    assert response.headers["retry-after"]

    [pod] = namespace.pods(GATEWAYS).values()
    assert is_ready(pod)
    for path in (pod["spec"]["containers"][0]["readinessProbe"]["httpGet"]["path"], "/ui"):
        assert gateway.request(path).read()


def test_engine_pod_is_live_while_loading_and_gets_the_connector(namespace: Namespace) -> None:
    # An init container that is added below makes the engine wait.
    pool = {"model": "m", "engine": {"image": PYTHON_IMAGE, "command": ["vllm", "serve", "/model"]}}
    namespace.install(SMALL, {"workers": {"vllm": {**pool, "replicas": 0}}})
    spec = namespace.get("deployment/starling-vllm")["spec"]["template"]["spec"]
    hold = {
        **spec["initContainers"][0],
        "name": "hold",
        "command": ["touch", "/home/loading"],
        "volumeMounts": [{"name": "cache", "mountPath": "/home"}],
    }
    patch = {"spec": {"template": {"spec": {"initContainers": [hold]}}}}
    namespace.kubectl("patch", "deployment/starling-vllm", f"--patch={json.dumps(patch)}")
    namespace.kubectl("scale", "deployment/starling-vllm", "--replicas=1")
    [worker] = namespace.wait_for_pods(1, WORKERS)
    poll(lambda: namespace.pods()[worker]["status"]["phase"] == "Running", "the container")

    record = poll(
        lambda: namespace.exec(worker, "sh", "-c", "cat ~/engine.json || :"), "the engine"
    )
    assert json.loads(record)["kv_transfer_config"]["kv_connector"] == "StarlingConnector"
    node = namespace.connect(worker)
    assert node.request("/live").status == 200
    with pytest.raises(HttpError, match="503"):
        node.request("/ready")
    assert not is_ready(namespace.pods()[worker])

    namespace.exec(worker, "sh", "-c", "rm ~/loading")
    namespace.wait_for_rollout()
    assert namespace.connect().complete("Hello", model="m").text


def test_pod_stops_on_a_sigterm_that_precedes_the_signal_handler(namespace: Namespace) -> None:
    namespace.install(SMALL, {"gateway": {"replicas": 0}})
    [pod] = namespace.wait_for_pods(1).values()

    # `sleep` has no handler, like a node in its first moments.
    pod["spec"]["containers"][0] |= {"command": ["sleep", "600"], "args": []}
    namespace.apply({**pod, "metadata": {"name": "starting"}})
    poll(lambda: namespace.pods()["starting"]["status"]["phase"] == "Running", "the container")
    namespace.kubectl("delete", "pod/starting", "--timeout=60s")


def test_gateway_serves_https_with_a_tls_secret(namespace: Namespace) -> None:
    cert = namespace.directory / "tls.crt"
    key = namespace.directory / "tls.key"
    subject = ["-subj=/CN=starling", "-addext=subjectAltName=IP:127.0.0.1"]
    run("openssl", "req", "-x509", "-noenc", *subject, "-out", cert, "-keyout", key)
    namespace.kubectl("create", "secret", "tls", "tls", "--cert", cert, "--key", key)
    namespace.install(SMALL, {"gateway": {"tlsSecret": "tls"}, "workers": {"pool": SIMULATED}})
    namespace.wait_for_rollout()

    gateway = namespace.connect()
    request = Request(
        f"https://127.0.0.1:{gateway.port}/v1/completions",
        json.dumps({"model": "m", "prompt": "Hello"}).encode(),
        {"authorization": f"Bearer {gateway.key}", "content-type": "application/json"},
    )
    response = urlopen(request, timeout=60, context=ssl.create_default_context(cafile=cert))
    assert json.load(response)["choices"][0]["text"]


def test_world_readable_secret_is_refused_with_the_remedy(namespace: Namespace) -> None:
    namespace.install(SMALL, {"gateway": {"replicas": 0}})
    volume = {"name": "cluster-key", "secret": {"defaultMode": 0o644}}
    patch = {"spec": {"template": {"spec": {"volumes": [volume]}}}}
    namespace.kubectl("patch", "deployment/starling-router", f"--patch={json.dumps(patch)}")

    poll(lambda: "defaultMode 0440" in str(namespace.pods(ROUTERS)), "the termination message")


def add_adapter(namespace: Namespace) -> None:
    write = "cd /tmp; echo {} >adapter_config.json; echo weights >adapter_model.safetensors"
    add = "/opt/starling/bin/starling adapters add law /tmp --model m"
    namespace.exec("deployment/starling-gateway", "sh", "-c", f"{write}; {add}")


def test_change_without_a_state_volume_is_refused_with_the_remedy(namespace: Namespace) -> None:
    namespace.install(SMALL, {"workers": {"pool": SIMULATED}})
    namespace.wait_for_rollout()

    with pytest.raises(CommandError, match="set stateVolume"):
        add_adapter(namespace)


def test_state_volume_keeps_adapters_when_all_pods_are_replaced(namespace: Namespace) -> None:
    volume = namespace.create_volume("state")
    namespace.install(SMALL, {"workers": {"pool": SIMULATED}, "stateVolume": volume})
    namespace.wait_for_rollout()

    def adapters(workload: str, *arguments: str) -> str:
        command = ["/opt/starling/bin/starling", "adapters", *arguments]
        return namespace.exec(f"deployment/starling-{workload}", *command)

    add_adapter(namespace)
    poll(lambda: "law" in adapters("state"), "the registration to spread")

    for replicas in (0, 1):
        namespace.kubectl("scale", "deployment", "--all", f"--replicas={replicas}")
        namespace.wait_for_rollout()
    poll(lambda: "law" in adapters("gateway"), "the registration to return")
    files = "cat /var/lib/starling/adapters/*/adapter_model.safetensors"
    assert namespace.exec("deployment/starling-state", "sh", "-c", files).strip() == "weights"
