"""Imports vLLM once, which takes most of a server's start, and forks a `vllm serve` for each line of input.

A line has the server's `flags`, `environment` and `log` as JSON. The reply is the ID of its process group.
"""

import contextlib
import gc
import importlib
import json
import os
import runpy
import signal
import sys

PRELOADED = [
    "cpu_vllm",
    "routers.timed_vllm.tiers",
    "routers.timed_vllm.worker",
    "starling.vllm.connector",
    "vllm.entrypoints.cli.benchmark.main",
    "vllm.entrypoints.cli.openai",
    "vllm.entrypoints.cli.run_batch",
    "vllm.entrypoints.cli.serve",
    "vllm.model_executor.models.llama",
    "vllm.v1.core.sched.async_scheduler",
    "vllm.v1.engine.core",
    "vllm.v1.worker.cpu.standalone_model_runner",
]


def serve(flags, environment, log):
    os.setsid()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with open(log, "a") as output:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())

    os.environ.update(environment)
    sys.argv = ["vllm", "serve", *flags]
    runpy.run_module("cpu_vllm", run_name="__main__")


def main():
    # vLLM logs to standard output.
    replies = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    for module in PRELOADED:
        importlib.import_module(module)
    gc.freeze()

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    groups = []
    for line in sys.stdin:
        groups.append(os.fork())
        if groups[-1] == 0:
            return serve(**json.loads(line))
        print(groups[-1], file=replies, flush=True)

    for group in groups:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(group, signal.SIGKILL)


if __name__ == "__main__":
    main()
