"""The commands of docs/guides/operate/kubernetes.md, as they are written there."""

import json
import os
import re
from collections.abc import Iterator

import pytest

from commands import COMMAND_TIMEOUT_S, TOOLS, run
from harness import ROOT, Process, free_port, starling_binary
from images import REGISTRY
from namespace import GATEWAYS, SMALL, WORKERS, Namespace, poll

GUIDE = (ROOT / "docs/guides/operate/kubernetes.md").read_text()


def commands_under(heading: str) -> list[str]:
    section = GUIDE.split(f"# {heading}\n")[1].split("\n##")[0]
    return re.findall(r"```sh\n(.*?)```", section, re.DOTALL)


class Terminal:
    """Runs scripts as in a checkout, with the test's namespace as the current one."""

    def __init__(self, namespace: Namespace) -> None:
        self.directory = namespace.directory
        self.processes: list[Process] = []
        (self.directory / "deploy").symlink_to(ROOT / "deploy")
        (self.directory / "starling").symlink_to(starling_binary())

        self.kubeconfig = self.directory / "kubeconfig"
        self.kubeconfig.touch(mode=0o600)
        self.kubeconfig.write_text(namespace.kubectl("config", "view", "--minify", "--flatten"))
        self.env = {
            "KUBECONFIG": str(self.kubeconfig),
            "KUBECACHEDIR": str(self.directory),
            "PATH": f"{self.directory}:{TOOLS}:{os.environ['PATH']}",
        }
        select = ["config", "set-context", "--current", f"--namespace={namespace.name}"]
        run(TOOLS / "kubectl", *select, env=self.env)

    def run(self, script: str, status: int = 0) -> str:
        command = ["env", f"--chdir={self.directory}", "bash", "-ec", script]
        shell = Process(command, self.env, self.directory / "terminal.log")
        self.processes.append(shell)

        assert shell.child.wait(COMMAND_TIMEOUT_S) == status, shell.log()
        return shell.log()


@pytest.fixture
def terminal(namespace: Namespace) -> Iterator[Terminal]:
    terminal = Terminal(namespace)
    yield terminal
    for process in terminal.processes:
        process.kill()
    terminal.kubeconfig.unlink()


def test_quick_start_serves_upgrades_and_uninstalls(
    namespace: Namespace, terminal: Terminal
) -> None:
    install, call = commands_under("Quick start")
    assert terminal.run(install.replace("REGISTRY", REGISTRY)).count("alive") == 7

    port = free_port()
    call = call.replace(":8000/", f":{port}/").replace(" 8000 ", f" {port}:8000 ")
    assert '"finish_reason"' in terminal.run(call)

    [upgrade] = commands_under("Upgrade and roll back")
    terminal.run(upgrade)

    [autoscale] = commands_under("Replica counts")
    terminal.run(autoscale)
    namespace.wait_for_pods(4, GATEWAYS)

    [uninstall] = commands_under("Uninstall")
    terminal.run(uninstall)
    poll(lambda: not namespace.pods(), "no pods")


def test_cluster_key_rotates_through_its_secret(namespace: Namespace, terminal: Terminal) -> None:
    def list_keys() -> set[tuple[str, ...]]:
        listing = namespace.exec("deployment/starling-router", "starling", "keys", "list", "--json")
        return {tuple(node["keys"]) for node in json.loads(listing)["nodes"]}

    def replace_worker() -> None:
        namespace.kubectl("delete", "pods", f"--selector={WORKERS}")
        namespace.wait_for_rollout()

    def rotate(command: str) -> None:
        output = terminal.run(f"{define}\n{command}", status=1)
        assert "is read-only; put the new key in the Secret" in output

    def has_new_key(pod: str) -> bool:
        mounted = namespace.exec(pod, "cat", "/etc/starling/cluster/cluster.key")
        return mounted == (terminal.directory / "new.key").read_text()

    [create_secrets] = commands_under("Keys")
    terminal.run(create_secrets)
    secrets = {
        "clusterKey": {"existingSecret": "cluster-key"},
        "apiKeys": {"existingSecret": "api-keys"},
    }
    namespace.install(SMALL, secrets, example="simulated")
    namespace.wait_for_rollout()

    [steps] = commands_under("Rotate the cluster key")
    generate, define, add, use, update_secret, _, remove, show = steps.splitlines()
    terminal.run(generate)
    rotate(add)
    [(old, new)] = list_keys()
    rotate(use.replace("NEW_ID", new))
    replace_worker()

    terminal.run(update_secret)
    # A change to a pod makes its kubelet update the volumes at once.
    namespace.kubectl("annotate", "pods", "--all", "key=new")
    poll(lambda: all(map(has_new_key, namespace.pods())), "the updated volumes")
    rotate(remove.replace("OLD_ID", old))
    replace_worker()

    assert new in terminal.run(f"{define}\n{show}")
    assert list_keys() == {(new,)}
    assert namespace.connect().complete("Hello").text
