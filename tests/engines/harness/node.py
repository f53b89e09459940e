"""A Starling node and its command-line interface."""

import json
import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from .client import Client
from .paths import starling_binary
from .process import WAIT_TIMEOUT_S, Process, free_port

# A worker serves before its KV connector has a verdict, but most tests are about the connector.
CONNECTOR_HELLO = "serving while the KV connector"
CONNECTOR_VERDICT = re.compile(
    "KV connector (registered|is not used|self-check failed)|KV transfer [a-z ]*disabled"
)


class Node(Process, Client):
    """Every node serves /metrics; only a gateway serves completions."""

    running_metric = "starling_worker_sequences_running"
    generated_metric = "starling_worker_tokens_generated_total"

    def __init__(self, arguments: Sequence[object], env: Mapping[str, str], log_file: Path) -> None:
        Client.__init__(self, free_port())
        self.name = log_file.stem
        self.worker = f"{self.name}/0"
        mesh_port = free_port()
        self.reserved_ports = [self.port, mesh_port]
        self.address = f"127.0.0.1:{mesh_port}"
        self.data_dir = log_file.with_suffix("")
        self.key_file = log_file.with_name("cluster.key")
        # Defaults go in the environment, so that flags override them.
        defaults = {
            "STARLING_NAME": self.name,
            "STARLING_BIND": self.address,
            "STARLING_HTTP": f"127.0.0.1:{self.port}",
            "STARLING_DATA_DIR": str(self.data_dir),
            "STARLING_KEY_FILE": str(self.key_file),
            "STARLING_API_KEYS_FILE": str(log_file.with_name("api.keys")),
            "STARLING_DRAIN_DELAY_SECS": "0",
            # A CPU engine on a busy machine is slow enough to look hung.
            "STARLING_ENGINE_STALL_TIMEOUT_SECS": str(WAIT_TIMEOUT_S),
        }
        # An empty value removes a default.
        merged = {**defaults, **env}
        env = {name: text for name, text in merged.items() if text or name not in defaults}
        Process.__init__(self, [*self.base_command(), *arguments], env, log_file)

    @classmethod
    def base_command(cls) -> list[str]:
        return [str(starling_binary())]

    @property
    def pin(self) -> dict[str, str]:
        """The request header that selects this node's first worker."""
        return {"x-starling-worker": self.worker}

    def is_ready(self) -> bool:
        # A library's buffered output can end in the middle of a line.
        log = self.log()
        return "ready name=" in log and len(CONNECTOR_VERDICT.findall(log)) >= log.count(
            CONNECTOR_HELLO
        )

    def cli(self, *arguments: str) -> str:
        """Runs a subcommand such as `drain` against this node and returns its output."""
        return subprocess.check_output(
            [starling_binary(), *arguments, "--node", self.address, "--key-file", self.key_file],
            text=True,
            timeout=WAIT_TIMEOUT_S,
        )

    def degraded_status(self) -> str:
        """Returns `status --all` of a cluster that has lost a worker, for which it exits with 4."""
        try:
            output = self.cli("status", "--all")
        except subprocess.CalledProcessError as error:
            assert error.returncode == 4, error
            return str(error.output)
        raise AssertionError(f"the cluster is not degraded: {output}")

    def cli_json(self, *arguments: str) -> Any:
        return json.loads(self.cli(*arguments, "--json"))

    def count_routable_workers(self) -> int:
        rows = self.cli_json("instances")
        return sum(row["kind"] == "worker" and row["routable"] == "yes" for row in rows)
