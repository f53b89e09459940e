"""A cluster with one of everything that users store, which can restart as another release."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness import ROOT, Cluster, Node, Process, starling_binary, wait_until
from harness.process import WAIT_TIMEOUT_S

LEDGER = Path(__file__).with_name("ledger.py")
MODEL = "m"
CENTURY_S = 100 * 365 * 86_400


@dataclass(frozen=True)
class Release:
    """A binary, and the directory that holds its Python package."""

    binary: Path
    python_path: Path = ROOT / "python/src"

    def version(self) -> str:
        return subprocess.check_output([self.binary, "--version"], text=True).split()[1]


def old_release() -> Release:
    python_path = os.environ.get("STARLING_TEST_OLD_PYTHON_PATH")
    return Release(starling_binary(), Path(python_path or Release.python_path))


def new_release() -> Release:
    return Release(Path(os.environ["STARLING_TEST_NEW_BINARY"]).absolute())


class Deployment:
    """A writer that hosts the actors, and a worker. Both are gateways. Starts as `old_release`."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.release = old_release()
        self.actor_store = cluster.dir / "actors"
        self.writer = cluster.up("--role", "gateway,router", "--actor-store", self.actor_store)
        engine = ["--engine", "simulated", "--workers", "1", "--served-model-name", MODEL]
        self.worker = cluster.join(self.writer, "--role", "gateway,worker", *engine)
        self.nodes: list[Node] = [self.writer, self.worker]
        self._wait_for("worker")
        self.start_actors(holds_reminders=True)

    def start(self, release: Release) -> None:
        self.release = release
        for node in self.nodes:
            node.command[0] = str(release.binary)
            node.spawn()
            node.wait_ready()
        self._wait_for("worker")
        self.start_actors()

    def stop(self) -> None:
        self.stop_actors()
        for node in reversed(self.nodes):
            assert node.terminate() == 0

    def start_actors(self, holds_reminders: bool = False) -> None:
        env = {**self._python_env(), "LEDGER_HOLDS_REMINDERS": "1" if holds_reminders else ""}
        self._actors = self.cluster.start(Process, sys.executable, LEDGER, "serve", env=env)
        self._wait_for("starling/actors/ledger")

    def stop_actors(self) -> None:
        self._actors.terminate()
        wait_until(lambda: "starling/actors/ledger" not in self.cli("instances", "--json"))

    def cli(self, *arguments: object) -> str:
        command = [self.release.binary, *map(str, arguments), "--data-dir", self.writer.data_dir]
        return subprocess.check_output(command, text=True, timeout=WAIT_TIMEOUT_S)

    def ledger(self, key: str, method: str, *arguments: object) -> Any:
        command = [sys.executable, LEDGER, key, method, *map(json.dumps, arguments)]
        env = {**os.environ, **self._python_env()}
        return json.loads(subprocess.check_output(command, env=env, timeout=WAIT_TIMEOUT_S))

    def update_weights(self, name: str) -> None:
        self.cli("weights", "update", MODEL, self._write_files(name, prefix=""))

    def add_adapter(self, name: str, *flags: str) -> None:
        """Removes the source afterwards, so that only the nodes' copies have the files."""
        source = self._write_files(name, prefix="adapter_")
        self.cli("adapters", "add", name, source, "--model", MODEL, *flags)
        shutil.rmtree(source)

    def fill(self) -> None:
        startup = self.sample(MODEL)
        self.update_weights("step-1")
        self.add_adapter("law")
        self.add_adapter("private", "--tenants", "acme,globex")
        assert len({startup[1], self.sample(MODEL)[1], self.sample("law")[1]}) == 3

        self.ledger("alice", "add", "first")
        self.ledger("alice", "add", "second")
        self.ledger("alice", "remind", CENTURY_S, "distant")
        self.ledger("bob", "remind", 2, "overdue")

    def sample(self, model: str) -> tuple[str, str]:
        """Returns the version of the weights, and a text that depends on them and the adapter."""
        wait_until(lambda: model in [row["id"] for row in self.writer.get("/v1/models")["data"]])
        completion = self.writer.complete("Hello", model=model, max_tokens=24)
        return completion.headers["x-starling-weights-version"], completion.text

    def observe(self) -> dict[str, Any]:
        adapters = json.loads(self.cli("adapters", "--json"))
        return {
            "weights": self.sample(MODEL),
            "adapter": self.sample("law"),
            "adapters": [{**row, "workers": None} for row in adapters],
            "actor": self.ledger("alice", "entries"),
        }

    def wait_for_overdue_reminder(self) -> None:
        assert wait_until(lambda: self.ledger("delivered", "entries"), "a reminder") == ["overdue"]

    def _python_env(self) -> dict[str, str]:
        return {
            "PYTHONPATH": str(self.release.python_path),
            "STARLING_PYTHON_SOCKET": str(self.writer.data_dir / "python.sock"),
        }

    def _write_files(self, name: str, prefix: str) -> Path:
        directory = self.cluster.dir / name
        directory.mkdir()
        (directory / f"{prefix}config.json").write_text("{}")
        (directory / f"{prefix}model.safetensors").write_text(name)
        return directory

    def _wait_for(self, kind_or_endpoint: str) -> None:
        def is_routable() -> bool:
            rows = json.loads(self.cli("instances", "--json"))
            found = [row for row in rows if kind_or_endpoint in (row["kind"], row["endpoint"])]
            return any(row["routable"] == "yes" for row in found)

        wait_until(is_routable, kind_or_endpoint)
