"""Runs Pods from the API server as local processes, in place of a kubelet and a container runtime.

Each pod gets its own network, PID and mount namespaces, its user and groups, a read-only root, and
volumes laid out as the kubelet does. Images are not pulled: every container sees this machine's
/usr, and those of Starling's image also see /opt/starling. A hosts file stands in for cluster DNS.
Resource limits, seccomp profiles and NetworkPolicies are not enforced. Needs root.
"""

import base64
import ctypes
import ipaddress
import json
import os
import re
import secrets
import shutil
import signal
import socket
import ssl
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path
from typing import Any

from control_plane import TOOLS, Namespace, run
from harness import ROOT, Client, HttpError, Process, starling_binary, wait_until

CLONE_NEWNET = 0x40000000
SYSTEM_PATHS = ["/usr", "/bin", "/lib", "/lib64", "/etc/alternatives", "/etc/ssl", "/etc/host.conf"]


class PodNetwork:
    """A bridge in a network namespace of its own, to which each pod's namespace is attached."""

    def __init__(self, cidr: str) -> None:
        self._subnet = ipaddress.ip_network(cidr)
        self._addresses = self._subnet.hosts()
        self._namespaces: list[str] = []
        self._host = self._add_namespace()
        run("ip", "-n", self._host, "link", "add", "name", "pods", "type", "bridge")
        self._add_address(self._host, "pods")

    def attach(self) -> tuple[str, str]:
        """Returns a new network namespace and its IP address."""
        name = self._add_namespace()
        peer = ["peer", "name", "eth0", "netns", name]
        link = f"veth{len(self._namespaces)}"
        run("ip", "-n", self._host, "link", "add", "name", link, "type", "veth", *peer)
        run("ip", "-n", self._host, "link", "set", link, "master", "pods", "up")
        return name, self._add_address(name, "eth0")

    def connect(self, ip: str, port: int, timeout: float) -> socket.socket:
        def connect_from_host() -> socket.socket:
            with open(f"/run/netns/{self._host}") as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), CLONE_NEWNET) == 0
            return socket.create_connection((ip, port), timeout)

        # Only the temporary thread changes its namespace.
        with ThreadPoolExecutor(1) as thread:
            return thread.submit(connect_from_host).result()

    def close(self) -> None:
        for name in self._namespaces:
            run("ip", "netns", "delete", name)

    def _add_namespace(self) -> str:
        name = f"starling-pod-{secrets.token_hex(4)}"
        run("ip", "netns", "add", name)
        self._namespaces.append(name)
        run("ip", "-n", name, "link", "set", "lo", "up")
        return name

    def _add_address(self, namespace: str, link: str) -> str:
        ip = str(next(self._addresses))
        address = [f"{ip}/{self._subnet.prefixlen}", *(["nodad"] if ":" in ip else [])]
        run("ip", "-n", namespace, "address", "add", *address, "dev", link)
        run("ip", "-n", namespace, "link", "set", link, "up")
        return ip


def write_secret(volume: Path, data: Mapping[str, str], mode: int, group: int) -> None:
    """Writes a new version of a Secret volume, switches `..data` to it and deletes the old one."""
    previous = list(volume.glob("..version-*"))
    version = volume / f"..version-{secrets.token_hex(4)}"
    version.mkdir()
    for name, value in data.items():
        file = version / name
        file.write_bytes(base64.b64decode(value))
        os.chown(file, 0, group)
        file.chmod(mode | 0o440)
        if not (volume / name).is_symlink():
            (volume / name).symlink_to(f"..data/{name}")
    (volume / "..data_tmp").symlink_to(version.name)
    (volume / "..data_tmp").rename(volume / "..data")
    for directory in previous:
        shutil.rmtree(directory)


class Pod(Client):
    """A pod with one container, which probes and requests reach from the pod network."""

    def __init__(self, kubelet: "Kubelet", manifest: Any) -> None:
        self.kubelet = kubelet
        self.name = manifest["metadata"]["name"]
        self.labels = manifest["metadata"]["labels"]
        self.spec = manifest["spec"]
        [self.container] = self.spec["containers"]
        super().__init__(self.container["ports"][0]["containerPort"])
        self.netns, self.ip = kubelet.network.attach()
        self.directory = kubelet.directory / self.name
        self.directory.mkdir()
        self.sync_volumes()

    def start(self) -> None:
        for container in self.spec.get("initContainers", []):
            run(*self._sandbox(container), *container["command"])
        env = self._env(self.container)
        command = [
            re.sub(r"\$\((\w+)\)", lambda match: env.get(match[1], match[0]), argument)
            for argument in self.container["command"] + self.container["args"]
        ]
        log_file = self.kubelet.directory / f"{self.name}.log"
        self.process = Process([*self._sandbox(self.container), *command], {}, log_file)

    def exec(self, *command: str, stdin: str = "") -> str:
        return run(*self._sandbox(self.container), *command, stdin=stdin)

    def volume(self, name: str) -> Path:
        [volume] = [volume for volume in self.spec["volumes"] if volume["name"] == name]
        # A claim stands for a directory that the test has prepared.
        if claim := volume.get("persistentVolumeClaim"):
            return self.kubelet.directory / claim["claimName"]
        return self.directory / name

    def sync_volumes(self) -> None:
        for volume in self.spec["volumes"]:
            path = self.volume(volume["name"])
            path.mkdir(exist_ok=True)
            if "emptyDir" in volume:
                path.chmod(0o777)
            elif secret := volume.get("secret"):
                data = self.kubelet.namespace.get("secret", secret["secretName"])["data"]
                group = self.spec["securityContext"]["fsGroup"]
                write_secret(path, data, secret["defaultMode"], group)

    def request(
        self, path: str, body: Any = None, headers: Mapping[str, str] | None = None
    ) -> HTTPResponse:
        """Sends a request, by default with the first of the pod's API keys."""
        key = (self.volume("api-keys") / "api-keys").read_text().split()[0]
        defaults = {"authorization": f"Bearer {key}", "content-type": "application/json"}
        action = self.container["readinessProbe"]["httpGet"]
        text = None if body is None else json.dumps(body)
        response = self._send(action, path, text, {**defaults, **(headers or {})})
        if response.status >= 400:
            raise HttpError(response.status, response.read().decode())
        return response

    def probe(self, kind: str) -> bool:
        """Runs the startup, readiness or liveness probe once."""
        assert self.process.is_running(), f"{self.name} exited:\n{self.process.log_tail()}"
        action = self.container[f"{kind}Probe"]["httpGet"]
        try:
            return 200 <= self._send(action, action["path"], None, {}).status < 400
        except OSError:
            return False

    def wait_ready(self) -> None:
        for kind in ("startup", "readiness", "liveness"):
            wait_until(lambda kind=kind: self.probe(kind), f"the {kind} probe of {self.name}")

    def terminate(self) -> int:
        """Runs the preStop hook and sends SIGTERM. Fails if the grace period is exceeded."""
        hook = self.container.get("lifecycle", {}).get("preStop", {})
        delay = hook.get("sleep", {}).get("seconds", 0)
        time.sleep(delay)
        # The container's process is the child of bubblewrap's init process.
        pid = self.process.child.pid
        for _ in range(2):
            pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
        os.kill(pid, signal.SIGTERM)
        return self.process.child.wait(self.spec["terminationGracePeriodSeconds"] - delay)

    def _send(
        self, action: Any, path: str, body: str | None, headers: Mapping[str, str]
    ) -> HTTPResponse:
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        connection = HTTPConnection(self.ip, ports[action["port"]])
        connection.sock = self.kubelet.network.connect(self.ip, connection.port, timeout=60)
        if action["scheme"] == "HTTPS":
            # The kubelet does not verify certificates either.
            connection.sock = ssl._create_unverified_context().wrap_socket(connection.sock)
        method = "GET" if body is None else "POST"
        connection.request(method, path, body, {"connection": "close", **headers})
        return connection.getresponse()

    def _env(self, container: Any) -> dict[str, str]:
        fields = {"metadata.name": self.name, "status.podIP": self.ip}
        env = {"PATH": "/opt/starling/bin:/usr/local/bin:/usr/bin"}
        for item in container.get("env", []):
            source = item.get("valueFrom")
            env[item["name"]] = fields[source["fieldRef"]["fieldPath"]] if source else item["value"]
        return env

    def _sandbox(self, container: Any) -> list[object]:
        command: list[object] = ["nsenter", f"--net=/run/netns/{self.netns}", TOOLS / "bwrap"]
        command += ["--unshare-pid", "--unshare-ipc", "--proc", "/proc", "--dev", "/dev"]
        mounts = {path: Path(path) for path in SYSTEM_PATHS if os.path.exists(path)}
        mounts["/etc/hosts"] = self.kubelet.hosts_file
        if container["image"].startswith("starling:"):
            mounts["/opt/starling/bin/starling"] = starling_binary()
            mounts["/opt/starling/python"] = ROOT / "python/src"
            # No test uses the image's UCX, so any directory stands in for it.
            mounts["/opt/starling/ucx"] = ROOT / "kv/ucx-sys"
        writable = set()
        for mount in container["volumeMounts"]:
            mounts[mount["mountPath"]] = self.volume(mount["name"])
            if not mount.get("readOnly"):
                writable.add(mount["mountPath"])
        for target, source in mounts.items():
            command += ["--perms", "0755", "--dir", Path(target).parent]
            command += ["--bind" if target in writable else "--ro-bind", source, target]
        command += ["--remount-ro", "/", "--chdir", "/", "--clearenv"]
        for name, value in self._env(container).items():
            command += ["--setenv", name, value]
        user = self.spec["securityContext"]
        ids = [f"--reuid={user['runAsUser']}", f"--regid={user['runAsGroup']}"]
        return [*command, "setpriv", *ids, f"--groups={user['fsGroup']}", "--bounding-set=-all"]


class Kubelet:
    """Runs the pods of one namespace on the pod network `cidr`."""

    def __init__(self, namespace: Namespace, directory: Path, cidr: str) -> None:
        self.namespace = namespace
        self.directory = directory
        self.hosts_file = directory / "hosts"
        self.hosts_file.touch()
        self.network = PodNetwork(cidr)
        self.pods: list[Pod] = []

    def sync(self) -> None:
        """Waits until the Deployments have their pods, starts the new ones and updates DNS."""
        self.namespace.control_plane.start_controllers()
        deployments = self.namespace.get("deployments")["items"]
        replicas = sum(deployment["spec"]["replicas"] for deployment in deployments)
        wait_until(lambda: len(self.namespace.get("pods")["items"]) == replicas, "the pods")
        known = {pod.name for pod in self.pods}
        for manifest in self.namespace.get("pods")["items"]:
            if manifest["metadata"]["name"] not in known:
                pod = Pod(self, manifest)
                pod.start()
                self.pods.append(pod)
        # As in a real cluster, a name resolves only some time after its pods have started.
        self.hosts_file.write_text(
            "".join(
                f"{pod.ip} {service['metadata']['name']}\n"
                for service in self.namespace.get("services")["items"]
                for pod in self.select(service["spec"]["selector"])
                if service["spec"]["clusterIP"] == "None"
            )
        )

    def select(self, labels: Mapping[str, str]) -> list[Pod]:
        return [pod for pod in self.pods if labels.items() <= pod.labels.items()]

    def delete(self, pod: Pod) -> int:
        """Terminates a pod gracefully and returns its exit code."""
        self.namespace.kubectl("delete", "pod", pod.name)
        exit_code = pod.terminate()
        self.pods.remove(pod)
        return exit_code

    def close(self) -> None:
        for pod in self.pods:
            pod.process.kill()
            # Captured output appears only if the test failed.
            print(f"--- {pod.name}\n{pod.process.log_tail()}")
            shutil.rmtree(pod.directory)
        self.network.close()
