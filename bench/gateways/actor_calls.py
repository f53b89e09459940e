"""Measures the CPU time of calls to keyed actors, whose caller and host are separate processes.

A caller reads lines of JSON with a `text`, a number of concurrent `callers` and `seconds`. It
replies to each with the number of calls it made. Each call sends the text, and returns its size.
"""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

from gateways.deployment import Deployment
from gateways.load import BACKEND_CORE, GATEWAY_CORE, Cost, CpuMeter, pinned_to
from harness import ROOT, Cluster, run

PYTHON_PROGRAM = Path(__file__).with_name("actor_program.py")


class ActorCalls:
    """A caller and a host in one language, and the node that they join."""

    def __init__(self, deployment: Deployment, language: str) -> None:
        args = deployment.args
        cluster = deployment.enter_context(Cluster(args.binary))
        with pinned_to(GATEWAY_CORE):
            node = cluster.add_node("node", "--role", "router")

        env = dict(os.environ)
        program: list[object]
        if language == "Rust":
            program = [Path(args.actor_calls).absolute()]
            flags = [node.address, node.data_dir / "cluster.key"]
        else:
            program = [args.python or run(ROOT / "scripts/venv.sh").strip(), PYTHON_PROGRAM]
            flags = []
            env["STARLING_PYTHON_SOCKET"] = str(node.data_dir / "python.sock")

        options = {"cwd": cluster.directory, "env": env, "stdout": subprocess.PIPE}
        host = deployment.start_process([*program, "host", *flags], BACKEND_CORE, **options)
        self.caller = deployment.start_process(
            [*program, "call", *flags], GATEWAY_CORE, stdin=subprocess.PIPE, **options
        )
        self.front_pids = [self.caller.pid, node.process.pid]
        self.host_pids = [host.pid]

    def measure(self, text: str, callers: int, seconds: float) -> Cost:
        assert self.caller.stdin and self.caller.stdout
        meter = CpuMeter(self.front_pids, self.host_pids)
        load = {"text": text, "callers": callers, "seconds": seconds}
        print(json.dumps(load), file=self.caller.stdin, flush=True)

        calls = self.caller.stdout.readline()
        if not calls:
            raise SystemExit("the actors' caller exited")
        return meter.divide(int(calls))
