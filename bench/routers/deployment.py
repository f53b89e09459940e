"""Starts mock engines, and a real router in front of them."""

import argparse
import contextlib
import functools
import json
import multiprocessing
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import uvloop

import environments
from harness import DOWNLOADS, Cluster, free_port, get, run, scrape, terminate, wait_for
from routers import client, mock_engine

SLOWDOWN = 2.5
PEER_LOG = DOWNLOADS / "peer.log"

# Tuned on Mooncake's conversation trace. Dynamo's defaults are 1 and 1.
TUNED_DYNAMO_POLICY = '[policy]\nscorers = [{ name = "dynamo", prefill = 8.0, overlap = 2.0 }]\n'
# Tuned on the agent sessions with 96 clients. The interval is Dynamo's default, scaled like the pauses.
TUNED_DYNAMO_SCHEDULER = (
    "--scheduler-interval-seconds 0.25 --pause-threshold 1.0 --pause-target 0.98 --resume-hysteresis 0.01"
)


class Deployment:
    """One run's engines and router. Closing `cleanup` stops them."""

    def __init__(self, args, cleanup):
        self.args = args
        self.cleanup = cleanup
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="starling-bench-")))
        self.engines = []
        self.urls = []
        # Everything between the clients and the engines.
        self.processes = []

    def start_engines(self):
        for index in range(self.args.engines):
            slowdown = SLOWDOWN if index < self.args.slow else 1
            self.engines.append(mock_engine.EngineConfig(free_port(), free_port(), self.args.blocks, slowdown))

        process = multiprocessing.Process(target=mock_engine.serve_engines, args=(self.engines, self.args.token_ids))
        process.start()
        self.cleanup.callback(process.join)
        self.cleanup.callback(process.kill)
        wait_for("the engines", lambda: all(get(f"{engine.url}/health") for engine in self.engines))

    def start_module(self, peer, module, *flags, env=None):
        command = [peer_python(self.args, peer), "-m", module, *map(str, flags)]
        with PEER_LOG.open("a") as log:
            self.processes.append(subprocess.Popen(command, stdout=log, stderr=log, env=env))
        self.cleanup.callback(terminate, self.processes[-1], timeout=0.2)

    def new_gateway_port(self):
        port = free_port()
        self.urls.append(f"http://127.0.0.1:{port}")
        return port

    def copy_model(self):
        """Returns a directory with the model's tokenizer and the mock engines' context length."""
        model = self.directory / mock_engine.MODEL
        model.mkdir()
        for path in self.args.model_dir.glob("*.json"):
            shutil.copyfile(path, model / path.name)

        config = json.loads((model / "config.json").read_text())
        config["max_position_embeddings"] = mock_engine.MAX_MODEL_LEN
        (model / "config.json").write_text(json.dumps(config))
        return model

    def engine_metric(self, name):
        return [scrape(engine.url, name)[name] for engine in self.engines]

    def check_running(self):
        for process in self.processes:
            if process.poll() is not None:
                raise SystemExit(f"{process.args[:3]} exited with {process.returncode}; peers log to {PEER_LOG}")

    def is_ready(self):
        """Sends a few requests, and returns whether all succeeded and the router has used every engine."""
        self.check_running()
        succeeded = uvloop.run(client.probe(self.urls * len(self.engines), list(self.args.token_ids)))
        return succeeded and all(self.engine_metric(mock_engine.PROMPT_TOKENS))


def start_starling(deployment, flags):
    args = deployment.args
    cluster = Cluster(args.binary, "--engine", "vllm", "--model", deployment.copy_model(), "--label", "revision=mock")
    deployment.cleanup.enter_context(cluster)

    deployment.urls.append(cluster.add_gateway(*flags).url)
    for index in range(1, args.gateways):
        deployment.urls.append(cluster.add_node(f"gateway{index}", "--role", "gateway").url)
    for index, engine in enumerate(deployment.engines):
        cluster.add_worker(f"worker{index}", "--engine-url", engine.url, "--kv-events-endpoint", engine.events_url)

    cluster.wait_ready(args.engines)
    deployment.processes += [node.process for node in cluster.nodes.values()]


def start_dynamo_policy(deployment, flags):
    config = deployment.directory / "router.toml"
    config.write_text(TUNED_DYNAMO_POLICY)
    start_starling(deployment, ["--config", config, *flags])


def start_sglang(deployment, flags):
    for _ in range(deployment.args.gateways):
        settings = ["--policy", "cache_aware", "--log-level", "warn"]
        settings += ["--host", "127.0.0.1", "--port", deployment.new_gateway_port()]
        settings += ["--prometheus-host", "127.0.0.1", "--prometheus-port", free_port()]
        settings += ["--worker-urls", *(engine.url for engine in deployment.engines)]
        deployment.start_module("sglang", "sglang_router.launch_router", *settings, *flags)


def start_dynamo(deployment, flags, agent_scheduler=False):
    # These backends need neither etcd nor NATS.
    env = os.environ | {
        "DYN_DISCOVERY_BACKEND": "file",
        "DYN_FILE_KV": str(deployment.directory / "discovery"),
        "DYN_REQUEST_PLANE": "tcp",
        "DYN_EVENT_PLANE": "zmq",
        # Saves the Python processes from decoding each prompt token by token.
        "DYN_TOKEN_IDS_AS_BYTES": "1",
        "DYN_LOG": "warn",
        "HF_HUB_OFFLINE": "1",
    }
    start = functools.partial(deployment.start_module, "dynamo", env=env)
    model = ["--endpoint", "dynamo.backend.generate", "--model-path", deployment.copy_model()]

    for engine in deployment.engines:
        settings = ["--url", engine.url, "--events", engine.events_url, "--blocks", engine.num_blocks]
        settings += ["--behind-scheduler"] if agent_scheduler else []
        start("routers.dynamo_backend", *model, *settings)

    if agent_scheduler:
        settings = ["--model-name", mock_engine.MODEL, "--router-block-size", mock_engine.BLOCK_SIZE]
        start("dynamo.thunderagent_router", *model, *settings, *flags)

    routing = ["--router-mode", "round-robin"] if agent_scheduler else ["--router-mode", "kv", *flags]
    for _ in range(deployment.args.gateways):
        start("dynamo.frontend", "--http-host", "127.0.0.1", "--http-port", deployment.new_gateway_port(), *routing)


class Router(NamedTuple):
    label: str
    start: Callable
    # The environment in bench/requirements.
    peer: str | None = None
    flags: str = ""
    session_header: str = "x-session-id"
    # Set for a router that must be told when a session ends.
    session_end_header: str | None = None


def dynamo_scheduler(label, flags):
    return Router(
        label,
        functools.partial(start_dynamo, agent_scheduler=True),
        peer="dynamo",
        flags=f"{TUNED_DYNAMO_SCHEDULER} {flags}",
        session_header="x-dynamo-session-id",
        session_end_header="x-dynamo-session-final",
    )


ROUTERS = {
    "starling": Router("Starling", start_starling),
    "dynamo-agents": dynamo_scheduler("Dynamo agent scheduler, tuned", "--acting-token-weight 0.7"),
    "dynamo-agents-capped": dynamo_scheduler("Dynamo agent scheduler, 12 s cap", "--resume-timeout-seconds 12"),
    "dynamo": Router("Dynamo KV router", start_dynamo, "dynamo", session_header="x-dynamo-session-id"),
    "sglang": Router("sglang-router", start_sglang, "sglang", session_header="x-smg-routing-key"),
    "dynamo-policy": Router("Dynamo's formula, tuned", start_dynamo_policy),
}


def parse_router(text):
    name, _, flags = text.strip().partition(" ")
    if name not in ROUTERS:
        raise argparse.ArgumentTypeError(f"unknown router {name!r}; expected {', '.join(ROUTERS)}")

    router = ROUTERS[name]
    return router._replace(label=f"{router.label} {flags}".strip(), flags=f"{router.flags} {flags}")


def add_flags(parser, routers, engines, blocks):
    parser.add_argument(
        "--routers",
        type=lambda text: [parse_router(router) for router in text.split(",")],
        default=routers,
        help=f"any of {', '.join(ROUTERS)}, each optionally followed by its own flags; default: %(default)s",
    )
    parser.add_argument("--seeds", type=int, default=3, help="the table shows medians over this many runs")
    parser.add_argument("--engines", type=int, default=engines)
    parser.add_argument("--slow", type=int, default=0, help=f"engines that are {SLOWDOWN} times slower")
    parser.add_argument("--blocks", type=int, default=blocks, help="KV blocks of 32 tokens per engine")
    parser.add_argument("--gateways", type=int, default=1)
    parser.add_argument("--peers", type=Path, metavar="DIR", help="use the environments DIR/dynamo and DIR/sglang")


def peer_python(args, peer):
    return args.peers / peer / "bin/python" if args.peers else environments.install(peer, "--no-deps")


def single_token_words(model_dir):
    """Returns the token ID of each short lowercase word that is one token after a space."""
    vocabulary = json.loads((model_dir / "tokenizer.json").read_text())["model"]["vocab"]
    words = {token[1:]: token_id for token, token_id in vocabulary.items() if token.startswith("Ġ")}
    return {word: words[word] for word in list(words)[:8_000] if re.fullmatch("[a-z]{3,6}", word)}


def prepare(args):
    """Installs the peers, downloads the tokenizer, and adds `model_dir` and `token_ids` to the arguments."""
    DOWNLOADS.mkdir(parents=True, exist_ok=True)
    PEER_LOG.write_text("")
    for router in args.routers:
        if router.peer:
            peer_python(args, router.peer)

    args.model_dir = Path(args.model)
    if not args.model_dir.is_dir():
        args.model_dir = Path(run(args.binary, "fetch", args.model, "--engine", "vllm").strip())
    args.token_ids = single_token_words(args.model_dir)


@contextlib.contextmanager
def deploy(args, router):
    with contextlib.ExitStack() as cleanup:
        deployment = Deployment(args, cleanup)
        deployment.start_engines()
        router.start(deployment, router.flags.split())
        wait_for(f"{router.label} to use every engine", deployment.is_ready, timeout=180, interval=0.5)

        yield deployment
        deployment.check_running()
