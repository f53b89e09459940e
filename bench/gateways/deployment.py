"""Starts each gateway on one core, and its backends on another."""

from __future__ import annotations

import argparse
import contextlib
import json
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import environments
from gateways.load import BACKEND_CORE, CHAT, GATEWAY_CORE, Gateway, Load, pinned_to, send
from harness import Cluster, fetch_tokenizer, free_port, terminate, wait_for

NUM_WORKERS = 4
# By environment. Logging each request would cost these proxies a quarter of their throughput.
PROXY_COMMANDS = {
    "smg": "smg launch --policy cache_aware --log-level warn",
    "sglang": "python -m sglang_router.launch_router --policy cache_aware --log-level warn",
    # Its fastest mode: the cache-aware policy calls an engine to tokenize each prompt.
    "vllm-router": "vllm-router --policy round_robin --log-level warning",
}
DYNAMO_TOKENIZERS = {"dynamo": "fastokens", "dynamo-hf": "default"}
# Whether the workers front mock vLLM servers, instead of running the simulated engine.
STARLING_USES_HTTP = {"starling": False, "starling-http": True}
PEER_NAMES = [*DYNAMO_TOKENIZERS, *PROXY_COMMANDS, "floor"]
NAMES = [*STARLING_USES_HTTP, *PEER_NAMES]
# The size of Starling's simulated engines and of Dynamo's mock workers. The latter have this
# cache by default.
MAX_NUM_SEQS = 512
MAX_NUM_BATCHED_TOKENS = 65_536
KV_CACHE_TOKENS = 1 << 20
SIMULATED_KIB_PER_TOKEN = 4
TIMING = """[curve.terms]
step_ms = {step_ms:.1f}
prefill_token_ms = 0.0
attention_million_ms = 0.0
decode_sequence_ms = 0.0
context_token_ms = 0.0
"""


class Deployment(contextlib.ExitStack):
    """Gateways whose engines take `step_ms` for each token. Closing it stops them."""

    def __init__(self, args: argparse.Namespace, step_ms: int = 0) -> None:
        super().__init__()
        self.args = args
        self.step_ms = step_ms

    def start(self, name: str) -> Gateway:
        if name in STARLING_USES_HTTP:
            return self.start_starling(name, self.args.binary, STARLING_USES_HTTP[name])
        if name == "floor":
            return self.start_mock_server(GATEWAY_CORE)
        return self.start_peer(name)

    def start_process(
        self, command: Sequence[object], core: int, **options: Any
    ) -> subprocess.Popen[str]:
        with pinned_to(core):
            process = subprocess.Popen(list(map(str, command)), text=True, **options)
        self.callback(terminate, process, timeout=0.2)
        return process

    def start_mock_server(self, core: int = BACKEND_CORE, is_pooling: bool = False) -> Gateway:
        address = f"127.0.0.1:{free_port()}"
        process = self.start_process([self.args.load, "serve"], core, stdin=subprocess.PIPE)
        assert process.stdin
        with process.stdin as stdin:
            config = {"address": address, "step_ms": self.step_ms, "is_pooling": is_pooling}
            json.dump(config, stdin)
        return Gateway("floor", process.pid, address)

    def start_starling(
        self,
        name: str,
        binary: Path,
        uses_http: bool,
        model: Path | None = None,
        is_pooling: bool = False,
    ) -> Gateway:
        cluster = self.enter_context(Cluster(binary, "--model", model or self.args.model))
        timing = cluster.directory / "timing.toml"
        timing.write_text(TIMING.format(step_ms=self.step_ms))
        with pinned_to(GATEWAY_CORE):
            node = cluster.add_gateway()

        worker_pids = []
        for index in range(NUM_WORKERS):
            if uses_http:
                server = self.start_mock_server(is_pooling=is_pooling)
                engine = ["--engine", "vllm", "--engine-url", f"http://{server.address}"]
                # Identifies the weights, which a mock server does not have.
                engine += ["--label", "revision=mock"]
            else:
                engine = ["--engine", "simulated", "--timing", str(timing)]
                engine += ["--max-num-seqs", str(MAX_NUM_SEQS)]
                engine += ["--max-num-batched-tokens", str(MAX_NUM_BATCHED_TOKENS)]
                cache_mib = KV_CACHE_TOKENS * SIMULATED_KIB_PER_TOKEN // 1024
                engine += ["--kv-cache-memory-mib", str(cache_mib)]
            with pinned_to(BACKEND_CORE):
                worker_pids.append(cluster.add_worker(f"worker-{index}", *engine).process.pid)

        cluster.wait_ready(NUM_WORKERS)
        return Gateway(name, node.process.pid, node.http, cluster.model, tuple(worker_pids))

    def start_peer(self, name: str) -> Gateway:
        port = free_port()
        log = self.enter_context(tempfile.TemporaryFile("w+"))
        start = self.start_dynamo if name in DYNAMO_TOKENIZERS else self.start_proxy
        process = start(name, port, stdout=log, stderr=log)
        gateway = Gateway(name, process.pid, f"127.0.0.1:{port}")
        body = {"messages": [{"role": "user", "content": "Hello"}], "max_tokens": 1}
        probe = Load(CHAT, body, connections=1, max_requests=8)

        def is_serving() -> bool:
            if process.poll() is not None:
                log.seek(0)
                raise SystemExit(f"{name} exited: {log.read()[-2000:]}")
            return not send(self.args, gateway, probe, seconds=60)["failed"]

        wait_for(name, is_serving, timeout=180, interval=0.2)
        return gateway

    def start_proxy(self, name: str, port: int, **options: Any) -> subprocess.Popen[str]:
        program, *flags = PROXY_COMMANDS[name].split()
        command = [environments.install(name, "--no-deps").with_name(program), *flags]
        command += ["--host", "127.0.0.1", "--port", str(port)]
        command += ["--prometheus-host", "127.0.0.1", "--prometheus-port", str(free_port())]
        urls = [f"http://{self.start_mock_server().address}" for _ in range(NUM_WORKERS)]
        return self.start_process([*command, "--worker-urls", *urls], GATEWAY_CORE, **options)

    def start_dynamo(self, name: str, port: int, **options: Any) -> subprocess.Popen[str]:
        python = environments.install("dynamo", "--no-deps")
        directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        options["env"] = environments.dynamo_variables(directory / "discovery")

        timing = {"type": "fixed", "prefill_ms": 0.0, "decode_ms": float(self.step_ms)}
        engine = {
            "timing_model": timing,
            "max_num_seqs": MAX_NUM_SEQS,
            "max_num_batched_tokens": MAX_NUM_BATCHED_TOKENS,
        }
        (directory / "engine.json").write_text(json.dumps({"engine": engine}))
        mocker = [python, "-m", "dynamo.mocker", "--num-workers", NUM_WORKERS]
        mocker += ["--model-path", fetch_tokenizer(self.args.binary, self.args.model)]
        mocker += ["--model-name", "mock", "--extra-engine-args", directory / "engine.json"]
        self.start_process(mocker, BACKEND_CORE, **options)

        frontend = [python, "-m", "dynamo.frontend", "--router-mode", "kv"]
        frontend += ["--http-host", "127.0.0.1", "--http-port", port]
        frontend += ["--tokenizer", DYNAMO_TOKENIZERS[name]]
        return self.start_process(frontend, GATEWAY_CORE, **options)
