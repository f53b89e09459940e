"""A test's namespace, on the cluster of the kubeconfig context $STARLING_TEST_CONTEXT."""

import base64
import contextlib
import json
import os
import secrets
import time
from collections.abc import Callable, Mapping
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, TypeVar

from commands import CHART, TOOLS, CommandError, run
from harness import Client, Process, free_port, wait_until
from harness.client import Headers
from images import REGISTRY

T = TypeVar("T")
Values = Mapping[str, Any]

CONTEXT = os.environ.get("STARLING_TEST_CONTEXT", "")
# Labels every cluster-wide object of this run. The workers of pytest-xdist inherit the variable.
RUN_LABEL = "starling/test-run"
RUN_ID = os.environ.setdefault("STARLING_TEST_RUN", secrets.token_hex(4))
TIMEOUT_S = 300

GATEWAYS = "app.kubernetes.io/component=gateway"
ROUTERS = "app.kubernetes.io/component=router"
WORKERS = "app.kubernetes.io/component=worker"

_SMALL = {"replicas": 1, "resources": {"requests": {"cpu": "20m", "memory": "128Mi"}}}
_HUGE = {"resources": {"requests": {"cpu": "10000"}}}
# Values for one small gateway and one small router. Pods without requests would starve.
SMALL = {"gateway": _SMALL, "router": _SMALL, "workerDefaults": _SMALL}
# Values whose pods are admitted but never scheduled.
PENDING = {"gateway": _HUGE, "router": _HUGE, "workerDefaults": _HUGE}


def kubectl(*arguments: object, stdin: str = "") -> str:
    # An empty name would select the user's current context.
    assert CONTEXT
    return run(TOOLS / "kubectl", f"--context={CONTEXT}", *arguments, stdin=stdin)


def poll(condition: Callable[[], T | None], what: str) -> T:
    """Like `wait_until`, at a pace that suits conditions that run kubectl."""
    return wait_until(lambda: condition() or time.sleep(2), what, TIMEOUT_S)


def is_ready(pod: Any) -> bool:
    conditions = pod["status"].get("conditions", [])
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


class KeyedClient(Client):
    def __init__(self, port: int, key: str) -> None:
        super().__init__(port)
        self.key = key

    def send(self, path: str, body: Any = None, headers: Headers = None) -> HTTPConnection:
        return super().send(path, body, {"authorization": f"Bearer {self.key}", **(headers or {})})


class Namespace:
    """Holds the release `starling`, and enforces the restricted Pod Security Standard."""

    def __init__(self, directory: Path) -> None:
        self.name = f"starling-test-{secrets.token_hex(4)}"
        self.directory = directory
        self._forwards: list[Process] = []

        labels = {RUN_LABEL: RUN_ID, "pod-security.kubernetes.io/enforce": "restricted"}
        metadata = {"name": self.name, "labels": labels}
        self.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})

    def close(self) -> None:
        for forward in self._forwards:
            forward.kill()
        kubectl("delete", "namespace", self.name, "--wait=false")

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return kubectl(f"--namespace={self.name}", *arguments, stdin=stdin)

    def apply(self, manifest: Mapping[str, Any]) -> None:
        self.kubectl("apply", "--validate=false", "--filename=-", stdin=json.dumps(manifest))

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def exec(self, target: str, *command: str, stdin: str = "") -> str:
        return self.kubectl("exec", "--stdin", target, "--", *command, stdin=stdin)

    def helm(self, *arguments: object) -> str:
        target = [f"--kube-context={CONTEXT}", f"--namespace={self.name}"]
        return run(TOOLS / "helm", *target, *arguments, env={"KUBECACHEDIR": str(self.directory)})

    def install(self, *values: Values, example: str = "", server_side: bool = True) -> None:
        """Installs or upgrades. Each of `values` overrides the example and the earlier ones."""
        files = [CHART / f"examples/{example}.yaml"] if example else []
        for index, layer in enumerate(values):
            files.append(self.directory / f"values-{index}.json")
            files[-1].write_text(json.dumps(layer))

        flags = [f"--values={file}" for file in files]
        flags.append(f"--set=image.repository={REGISTRY}/starling,image.pullPolicy=Never")
        flags.append(f"--server-side={json.dumps(server_side)}")
        self.helm("upgrade", "--install", "starling", CHART, *flags)

    def wait_for_rollout(self) -> None:
        """Waits until the new pods are ready and the old ones are gone."""
        self.kubectl("rollout", "status", "deployment", f"--timeout={TIMEOUT_S}s")

        pods = [pod["metadata"] for pod in self.get("pods")["items"]]
        if old := [f"pod/{pod['name']}" for pod in pods if "deletionTimestamp" in pod]:
            self.kubectl("wait", "--for=delete", *old, f"--timeout={TIMEOUT_S}s")

    def pods(self, selector: str = "") -> dict[str, Any]:
        """Returns the pods that are not terminating, by name."""
        return {
            pod["metadata"]["name"]: pod
            for pod in self.get("pods", f"--selector={selector}")["items"]
            if "deletionTimestamp" not in pod["metadata"]
        }

    def wait_for_pods(self, count: int, selector: str = "") -> dict[str, Any]:
        return poll(lambda: len(pods := self.pods(selector)) == count and pods, f"{count} pods")

    def replicas(self, workload: str) -> int:
        return int(self.get(workload)["spec"]["replicas"])

    def run_pod(self, name: str, image: str, *command: str) -> None:
        security = {
            "runAsNonRoot": True,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        }
        container = {
            "name": name,
            "image": image,
            "imagePullPolicy": "Never",
            "command": command,
            "securityContext": security,
            "resources": {"requests": {"cpu": "20m"}},
            "volumeMounts": [{"name": "tmp", "mountPath": "/tmp"}],
        }
        spec = {
            "containers": [container],
            "volumes": [{"name": "tmp", "emptyDir": {}}],
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
        }
        self.kubectl("wait", "--for=create", "serviceaccount/default", f"--timeout={TIMEOUT_S}s")
        self.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})

    def create_volume(self, name: str) -> Values:
        """Claims a persistent volume, and returns its volume source."""
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        kind = "PersistentVolumeClaim"
        self.apply({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
        return {"persistentVolumeClaim": {"claimName": name}}

    def api_key(self) -> str:
        entries = [secret.get("data", {}) for secret in self.get("secrets")["items"]]
        [keys] = [entry["api-keys"] for entry in entries if "api-keys" in entry]
        return base64.b64decode(keys).decode().split()[0]

    def connect(self, target: str = "service/starling") -> KeyedClient:
        """Returns a client for one pod, through `kubectl port-forward`."""
        port = free_port()
        flags = [f"--context={CONTEXT}", f"--namespace={self.name}"]
        command = [TOOLS / "kubectl", *flags, "port-forward", target, f"{port}:8000"]
        forward = Process(
            ["setpriv", "--pdeathsig=KILL", *command], {}, self.directory / f"forward-{port}.log"
        )
        self._forwards.append(forward)

        wait_until(lambda: "Forwarding" in forward.log(), f"a connection to {target}")
        return KeyedClient(port, self.api_key())

    def describe(self) -> str:
        """Returns the pods, warnings and logs, for a failure report."""
        report = self.kubectl("get", "pods") + self.kubectl("events", "--types=Warning")
        for name in self.pods():
            with contextlib.suppress(CommandError):
                report += f"--- {name}\n{self.kubectl('logs', name, '--tail=30')}"
        return report
