"""The engines and nodes of one test or test module."""

import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar, TypeVar

from .client import API_KEY
from .engines import Engine, LlamaCpp, Sglang, Vllm
from .node import Node
from .paths import starling_binary
from .process import Process, release_port, wait_until

P = TypeVar("P", bound=Process)
Env = Mapping[str, str] | None


class Cluster:
    """Owns processes and their temporary directory.

    To start several processes in parallel, pass `wait=False` and then call `wait_ready`.
    """

    active: ClassVar[list["Cluster"]] = []

    def __init__(self) -> None:
        # pytest's tmp_path can exceed the length limit of a Unix socket path.
        self.dir = Path(tempfile.mkdtemp(prefix="starling-"))
        self.processes: list[Process] = []
        subprocess.check_output([starling_binary(), "keys", "new", self.dir / "cluster.key"])
        api_keys = self.dir / "api.keys"
        api_keys.touch(mode=0o600)
        api_keys.write_text(f"{API_KEY} scopes=pin,select,view\n")

    def __enter__(self) -> "Cluster":
        self.active.append(self)
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        self.active.remove(self)
        for process in reversed(self.processes):
            # A fixture that fails unwinds before pytest can add the logs to its report.
            if error_type:
                print(f"{process.log_file.name}:\n{process.log_tail()}")
            process.close()

        for process in self.processes:
            for port in process.reserved_ports:
                release_port(port)
        shutil.rmtree(self.dir)

    def vllm(self, *flags: object, env: Env = None, wait: bool = True) -> Vllm:
        return self.start(Vllm, *flags, env=env, wait=wait)

    def sglang(self, *flags: object, env: Env = None, wait: bool = True) -> Sglang:
        return self.start(Sglang, *flags, env=env, wait=wait)

    def llama_cpp(self, *flags: object, env: Env = None, wait: bool = True) -> LlamaCpp:
        return self.start(LlamaCpp, *flags, env=env, wait=wait)

    def up(self, *flags: object, env: Env = None, wait: bool = True) -> Node:
        return self.start(Node, "up", *flags, env=env, wait=wait)

    def join(self, seed: Node, *flags: object, env: Env = None, wait: bool = True) -> Node:
        return self.start(Node, "join", seed.address, *flags, env=env, wait=wait)

    def start(self, kind: type[P], *arguments: object, env: Env = None, wait: bool = True) -> P:
        log_file = self.dir / f"{kind.__name__.lower()}{len(self.processes)}.log"
        process = kind(arguments, env or {}, log_file)
        self.processes.append(process)
        if wait:
            process.wait_ready()
        return process

    def serve(self, engines: Sequence[Engine]) -> tuple[Node, list[Node]]:
        """Starts a gateway and a worker node per engine, and waits until all are routable."""
        gateway = self.up("--role", "router,gateway")
        nodes = [
            self.join(gateway, "--role", "worker", *engine.node_flags, wait=False)
            for engine in engines
        ]
        self.wait_ready()

        wait_until(lambda: gateway.count_routable_workers() == len(nodes), "all workers")
        return gateway, nodes

    def wait_ready(self) -> None:
        for process in self.processes:
            process.wait_ready()
