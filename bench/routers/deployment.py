"""Starts timed vLLM servers, and a real router in front of them."""

import argparse
import contextlib
import functools
import json
import re
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import uvloop

import environments
from harness import DOWNLOADS, Cluster, fetch_tokenizer, free_port, get, terminate, wait_for
from routers import client, network
from routers.timed_vllm import servers, spec

PEER_LOG = DOWNLOADS / "peer.log"

# Tuned on the agent sessions with 96 clients. The interval is Dynamo's default, scaled like the pauses.
TUNED_DYNAMO_SCHEDULER = (
    "--scheduler-interval-seconds 0.25 --pause-threshold 1.0 --pause-target 0.98 --resume-hysteresis 0.01"
)


class Deployment:
    """One run's engines and router. Closing `cleanup` stops them.

    `args` has the flags of agents.py, and the `fork_server`.
    """

    def __init__(self, args, cleanup):
        self.args = args
        self.cleanup = cleanup
        self.max_num_batched_tokens = args.sizes.max_num_batched_tokens * args.sizes.stride
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="starling-bench-")))
        self.model = servers.write_model(self.directory, args.model_dir, args.sizes.max_model_len)
        self.engines = []
        self.urls = []
        self.nodes = {}
        # Everything between the clients and the engines.
        self.processes = []

    def start_module(self, peer, module, *flags, env=None):
        command = [peer_python(self.args, peer), "-m", module, *map(str, flags)]
        with PEER_LOG.open("a") as log:
            self.processes.append(subprocess.Popen(command, stdout=log, stderr=log, env=env))
        self.cleanup.callback(terminate, self.processes[-1], timeout=0.2)

    def new_gateway_port(self):
        port = free_port()
        self.urls.append(f"http://127.0.0.1:{port}")
        return port

    def save_metrics(self, directory):
        directory.mkdir(parents=True, exist_ok=True)
        for name, node in self.nodes.items():
            (directory / f"{name}.txt").write_text(get(f"{node.url}/metrics"))

    def check_running(self):
        for process in self.processes:
            if process.poll() is not None:
                raise SystemExit(f"{process.args[:3]} exited with {process.returncode}; peers log to {PEER_LOG}")
        for engine in self.engines:
            engine.check_running()

    def is_ready(self):
        """Sends a few requests, and returns whether all succeeded and the router has used every engine."""
        self.check_running()
        succeeded = uvloop.run(client.probe(self.urls * len(self.engines), list(self.args.token_ids)))
        return succeeded and all(engine.read_counters().prefill_tokens for engine in self.engines)

    def start_engines(self, router):
        args = self.args
        num_blocks = args.blocks or args.sizes.num_blocks
        num_host_blocks = int(num_blocks * args.host_ratio * router.host_factor)
        for index in range(args.engines):
            engine = servers.TimedEngine(self.directory / f"engine{index}", num_blocks, router.tier, num_host_blocks)
            engine.num_disk_blocks = int(num_blocks * args.disk_ratio)
            engine.flags = router.engine_flags
            engine.start(
                args.fork_server,
                self.model,
                args.sizes.engine_timing(),
                args.token_ids[spec.OUTPUT_WORD],
                self.max_num_batched_tokens,
                publishes_events=router.reads_events,
            )
            self.cleanup.callback(engine.stop)
            self.engines.append(engine)

        def is_serving():
            self.check_running()
            return all(get(f"{engine.url}/v1/models") for engine in self.engines)

        wait_for("the engines", is_serving, timeout=300, interval=0.2)

    def plan_workers(self):
        """Returns the flags of each of Starling's workers, and limits their bandwidth."""
        if not self.args.network:
            return [[*engine.node_flags, "--kv-transport", "mem"] for engine in self.engines]

        ports = [free_port() for _ in self.engines]
        network.limit_ports(self.cleanup, ports, self.args.sizes.scale_bandwidth(self.args.network))
        # Such speeds need RDMA, which is not encrypted either.
        flags = ["--kv-transport", "tcp-plaintext", "--allow-unencrypted-kv"]
        return [[*engine.node_flags, *flags, "--kv-port", port] for engine, port in zip(self.engines, ports)]

    def count_cached_blocks(self, engine):
        """vLLM's host tier repeats the device."""
        return engine.num_blocks if engine.tier == "none" else max(engine.num_blocks, engine.num_host_blocks)


def start_starling(deployment, flags):
    args = deployment.args
    cluster = Cluster(args.binary, "--engine", "vllm", "--model", deployment.model)
    deployment.cleanup.enter_context(cluster)

    deployment.urls.append(cluster.add_gateway(*flags).url)
    for index in range(1, args.gateways):
        deployment.urls.append(cluster.add_node(f"gateway{index}", "--role", "gateway").url)
    for index, worker_flags in enumerate(deployment.plan_workers()):
        cluster.add_worker(f"worker{index}", *worker_flags)

    cluster.wait_ready(args.engines)
    if deployment.engines[0].tier == "starling":
        cluster.wait_for_connectors()
    deployment.nodes = cluster.nodes
    deployment.processes += [node.process for node in cluster.nodes.values()]


def start_starling_list(deployment: Deployment, flags: list[str]) -> None:
    """Starts one node in front of engines that have no flag for Starling."""
    cluster = Cluster(deployment.args.binary)
    deployment.cleanup.enter_context(cluster)

    urls = ",".join(engine.url for engine in deployment.engines)
    node = cluster.add_node("gateway", "--engine-url", urls, "--model", deployment.model, *flags)
    cluster.wait_ready(len(deployment.engines))
    deployment.urls.append(node.url)
    deployment.nodes = cluster.nodes
    deployment.processes.append(node.process)


def start_sglang(deployment, flags):
    for _ in range(deployment.args.gateways):
        settings = ["--policy", "cache_aware", "--log-level", "warn"]
        settings += ["--host", "127.0.0.1", "--port", deployment.new_gateway_port()]
        settings += ["--prometheus-host", "127.0.0.1", "--prometheus-port", free_port()]
        settings += ["--worker-urls", *(engine.url for engine in deployment.engines)]
        deployment.start_module("sglang", "sglang_router.launch_router", *settings, *flags)


def start_dynamo(deployment, flags, agent_scheduler=False):
    env = environments.dynamo_variables(deployment.directory / "discovery")
    # Saves the Python processes from decoding each prompt token by token.
    env["DYN_TOKEN_IDS_AS_BYTES"] = "1"
    start = functools.partial(deployment.start_module, "dynamo", env=env)
    model = ["--endpoint", "dynamo.backend.generate", "--model-path", deployment.model]

    for engine in deployment.engines:
        # The agent scheduler keeps as many sessions as fit in the cache that a worker advertises.
        num_blocks = deployment.count_cached_blocks(engine) if agent_scheduler else engine.num_blocks
        settings = ["--url", engine.url, "--events", engine.events_url, "--blocks", num_blocks]
        settings += ["--max-num-batched-tokens", deployment.max_num_batched_tokens]
        settings += ["--behind-scheduler"] if agent_scheduler else []
        start("routers.dynamo_backend", *model, *settings)

    if agent_scheduler:
        settings = ["--model-name", spec.MODEL, "--router-block-size", spec.BLOCK_SIZE]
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
    # The host tier of timed vLLM servers, and its size as a multiple of the other routers'.
    tier: str = "eager"
    host_factor: float = 1
    reads_events: bool = True
    engine_flags: tuple = ()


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
    "starling": Router("Starling", start_starling, tier="starling"),
    "starling-list": Router("Starling, server list", start_starling_list, reads_events=False),
    "dynamo-agents": dynamo_scheduler("Dynamo agent scheduler, tuned", "--acting-token-weight 0.7"),
    "dynamo-agents-capped": dynamo_scheduler("Dynamo agent scheduler, 12 s cap", "--resume-timeout-seconds 12"),
    "dynamo": Router("Dynamo KV router", start_dynamo, "dynamo", session_header="x-dynamo-session-id"),
    "sglang": Router("sglang-router", start_sglang, "sglang", session_header="x-smg-routing-key", reads_events=False),
}


def parse_router(text):
    """Parses `NAME[/TIER][*FACTOR] [FLAGS]`."""
    selector, _, flags = text.strip().partition(" ")
    selector, _, factor = selector.partition("*")
    name, _, tier = selector.partition("/")
    if name not in ROUTERS:
        raise argparse.ArgumentTypeError(f"unknown router {name!r}; expected {', '.join(ROUTERS)}")
    if tier and tier not in servers.TIERS:
        raise argparse.ArgumentTypeError(f"unknown tier {tier!r}; expected {', '.join(servers.TIERS)}")

    router = ROUTERS[name]
    return router._replace(
        label=f"{router.label} {flags}".strip(),
        flags=f"{router.flags} {flags}",
        tier=tier or router.tier,
        host_factor=float(factor or 1),
    )


def add_flags(parser, routers, engines):
    parser.add_argument(
        "--routers",
        type=lambda text: [parse_router(router) for router in text.split(",")],
        default=routers,
        help=f"any of {', '.join(ROUTERS)}, each optionally followed by its own flags; default: %(default)s",
    )
    parser.add_argument("--seeds", type=int, default=3, help="the table shows medians over this many runs")
    parser.add_argument("--engines", type=int, default=engines)
    parser.add_argument("--blocks", type=int, help="KV blocks of 32 tokens per engine")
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

    args.model_dir = fetch_tokenizer(args.binary, args.model)
    args.token_ids = single_token_words(args.model_dir)


@contextlib.contextmanager
def deploy(args, router):
    with contextlib.ExitStack() as cleanup:
        deployment = Deployment(args, cleanup)
        deployment.start_engines(router)
        router.start(deployment, router.flags.split())
        wait_for(f"{router.label} to use every engine", deployment.is_ready, timeout=180, interval=0.5)

        yield deployment
        deployment.check_running()
