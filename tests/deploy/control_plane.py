"""A Kubernetes control plane without nodes: etcd, kube-apiserver and kube-controller-manager."""

import json
import os
import secrets
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from harness import ROOT, Process, free_port, wait_until

CHART = ROOT / "deploy/helm/starling"
TOOLS = (
    Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "starling/deploy-tools/bin"
)
COMMAND_TIMEOUT_S = 300


class CommandError(Exception):
    """A command exited with an error. The message is its output."""


def run(*command: object, stdin: str = "", env: Mapping[str, str] | None = None) -> str:
    """Runs a command and returns its standard output."""
    result = subprocess.run(
        [str(argument) for argument in command],
        input=stdin,
        env={**os.environ, **(env or {})},
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
    )
    if result.returncode != 0:
        raise CommandError(result.stderr + result.stdout)
    return result.stdout


class ControlPlane:
    """Uses RBAC and issues service account tokens. `kubeconfig` is an administrator's."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_port()
        self.url = f"https://127.0.0.1:{self.port}"
        self.ca_file = directory / "apiserver.crt"
        self.kubeconfig = directory / "kubeconfig"
        self._processes: list[Process] = []

    def start(self) -> None:
        etcd_url = f"http://127.0.0.1:{self.port + 1}"
        self._spawn(
            "etcd",
            f"--data-dir={self.directory / 'etcd'}",
            f"--listen-client-urls={etcd_url}",
            f"--advertise-client-urls={etcd_url}",
            f"--listen-peer-urls=http://127.0.0.1:{self.port + 2}",
        )

        token = secrets.token_hex(16)
        tokens = self.directory / "tokens.csv"
        tokens.write_text(f"{token},admin,admin,system:masters\n")
        signing_key = self.directory / "service-accounts.key"
        run("openssl", "genrsa", "-out", signing_key, "2048")

        server = self._spawn(
            "kube-apiserver",
            f"--etcd-servers={etcd_url}",
            f"--cert-dir={self.directory}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            f"--secure-port={self.port}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={signing_key}",
            f"--service-account-signing-key-file={signing_key}",
            "--service-cluster-ip-range=10.96.0.0/16,fd00:96::/112",
        )

        self.write_kubeconfig(self.kubeconfig, token)
        wait_until(lambda: not server.is_running() or self._is_ready(), "kube-apiserver", 300)
        assert server.is_running(), server.log_tail()

    def start_controllers(self) -> None:
        """Starts the controllers that create the Pods of Deployments, once."""
        if any(process.log_file.stem == "kube-controller-manager" for process in self._processes):
            return
        self._spawn(
            "kube-controller-manager",
            f"--kubeconfig={self.kubeconfig}",
            "--controllers=deployment,replicaset,serviceaccount",
            "--leader-elect=false",
            "--secure-port=0",
        )

    def close(self) -> None:
        for process in reversed(self._processes):
            process.kill()

    def write_kubeconfig(self, path: Path, token: str) -> None:
        cluster = {"server": self.url, "certificate-authority": str(self.ca_file)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        path.touch(mode=0o600)
        path.write_text(json.dumps(config))

    def run_tool(self, tool: str, *arguments: object, stdin: str = "") -> str:
        """Runs kubectl or helm as the administrator."""
        env = {"KUBECONFIG": str(self.kubeconfig), "HOME": str(self.directory)}
        return run(TOOLS / tool, *arguments, stdin=stdin, env=env)

    def _is_ready(self) -> bool:
        try:
            return self.run_tool("kubectl", "get", "--raw=/readyz") == "ok"
        except CommandError:
            return False

    def _spawn(self, tool: str, *flags: str) -> Process:
        process = Process([TOOLS / tool, *flags], {}, self.directory / f"{tool}.log")
        self._processes.append(process)
        return process


class Namespace:
    """A new namespace that admits only pods that meet the restricted Pod Security Standard."""

    def __init__(self, control_plane: ControlPlane) -> None:
        self.control_plane = control_plane
        self.name = f"test-{secrets.token_hex(4)}"
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        metadata = {"name": self.name, "labels": labels}
        self.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})

    def kubectl(self, *arguments: object, stdin: str = "") -> str:
        return self.control_plane.run_tool("kubectl", "-n", self.name, *arguments, stdin=stdin)

    def apply(self, manifest: Mapping[str, Any]) -> None:
        self.kubectl("apply", "--filename=-", stdin=json.dumps(manifest))

    def get(self, *arguments: str) -> Any:
        return json.loads(self.kubectl("get", *arguments, "--output=json"))

    def install(self, values: Mapping[str, Any] | None = None, example: str | None = None) -> str:
        """Installs or upgrades the release `starling`. `values` override the example's."""
        files = [f"--values={CHART}/examples/{example}.yaml"] if example else []
        command = ["upgrade", "--install", "starling", CHART, "-n", self.name, *files, "--values=-"]
        return self.control_plane.run_tool("helm", *command, stdin=json.dumps(values or {}))
