"""A frontend and two workers whose engines run Starling's KV connector."""

import contextlib
import errno
import heapq
import json
import os
import random
import re
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .client import Client, Completion, HttpError
from .cluster import Cluster, Env
from .engines import Engine, Vllm
from .node import Node
from .process import wait_until

BLOCK_SIZE = Vllm.block_size
# The bias forces the output, which would otherwise depend on rounding wherever two tokens are
# close. Log probabilities are reported without the bias, so they still reveal wrong KV values.
FORCED_OUTPUT = {
    "logit_bias": {5000: 100},
    "logprobs": 2,
    "return_tokens_as_token_ids": True,
    "ignore_eos": True,
    "stream": True,
}


class SimulatedVllm(Engine):
    kind = "vllm"

    @classmethod
    def base_command(cls) -> list[str]:
        return [sys.executable, str(Path(__file__).with_name("simulated_vllm.py"))]


def connector_flags(socket: Path, timeout_seconds: float = 5, **overrides: str) -> list[str]:
    config = {
        "kv_connector": "StarlingConnector",
        "kv_connector_module_path": "starling.vllm",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {"socket": str(socket), "timeout_seconds": timeout_seconds},
    }
    return ["--kv-transfer-config", json.dumps(config | overrides)]


def random_prompt(seed: int, num_tokens: int) -> list[int]:
    return random.Random(seed).choices(range(1000, 20000), k=num_tokens)


def logprobs(completion: Completion) -> list[float]:
    """Returns the log probabilities of the output and the two highest ones at each position."""
    values = []
    for entry in filter(None, (choice.get("logprobs") for choice in completion.choices)):
        for chosen, top in zip(entry["token_logprobs"], entry["top_logprobs"], strict=True):
            values += [chosen, *heapq.nlargest(2, top.values())]
    return values


def prompt_tokens(engine: Client, source: str) -> float:
    """Reads the engine's own count of prompt tokens that it computed, had cached or loaded."""
    return engine.metric("vllm:prompt_tokens_by_source_total", source=source)


@dataclass
class Worker:
    engine: Engine
    node: Node
    disk_dir: Path | None = None

    def wait_idle(self) -> None:
        """Waits until neither process holds a block."""
        for process, name in [
            (self.engine, "vllm:kv_cache_usage_perc"),
            (self.node, "starling_kv_connector_blocks_pinned"),
            (self.node, "starling_transfer_leases_open"),
        ]:
            wait_until(lambda process=process, name=name: process.metric(name) == 0, f"no {name}")

    def clear_engine_cache(self) -> None:
        self.wait_idle()
        self.engine.request("/reset_prefix_cache", {}).read()

    @property
    def block_bytes(self) -> int:
        return int(re.findall(r"block_bytes=(\d+)", self.node.log())[-1])

    def corrupt_host_cache(self, rng: random.Random) -> None:
        """Overwrites 8 bytes in about half of the blocks."""
        block_bytes = self.block_bytes
        process = Path(f"/proc/{self.node.child.pid}")
        # The memfd is sealed, so only the node's own mapping of it is writable.
        maps = (process / "maps").read_text()
        mappings = re.findall(r"^(\w+)-(\w+) rw-s .*host-cache", maps, re.MULTILINE)
        assert mappings, "the node maps no host cache"
        with (process / "mem").open("r+b", buffering=0) as memory:
            for first, end in mappings:
                for start in range(int(first, 16), int(end, 16) - block_bytes + 1, block_bytes):
                    if rng.random() < 0.5:
                        memory.seek(start + rng.randrange(block_bytes - 8))
                        memory.write(rng.randbytes(8))

    def corrupt_disk(self, rng: random.Random) -> None:
        """Overwrites some bytes of every block on disk."""
        assert self.disk_dir, "the node has no disk tier"
        [path] = self.disk_dir.rglob("blocks")
        stride = self.block_bytes // 2

        with path.open("r+b", buffering=0) as file:
            offset = 0
            try:
                while True:
                    offset = file.seek(offset, os.SEEK_DATA) + stride
                    file.write(rng.randbytes(8))
            except OSError as error:
                if error.errno != errno.ENXIO:
                    raise


@contextlib.contextmanager
def measure(worker: Worker) -> Iterator[Counter[str]]:
    """Yields a counter that, after the block, holds what the worker did in it."""

    def read() -> Counter[str]:
        fetched = "starling_kv_tier_fetched_blocks_total"
        remote = "starling_worker_remote_kv_requests_total"
        return Counter(
            computed_tokens=prompt_tokens(worker.engine, "local_compute"),
            loaded_tokens=prompt_tokens(worker.engine, "external_kv_transfer"),
            host_blocks=worker.node.metric(fetched, tier="host"),
            disk_blocks=worker.node.metric(fetched, tier="disk"),
            received_bytes=worker.node.metric("starling_transfer_bytes_total"),
            direct_bytes=worker.node.metric(
                "starling_transfer_bytes_total", transport="direct-ipc"
            ),
            remote_prefills=worker.node.metric(remote, kind="remote_prefill", outcome="complete"),
        )

    counts: Counter[str] = Counter()
    before = read()
    yield counts
    worker.wait_idle()
    counts.update(read() - before)


class Deployment:
    """`flags_by_worker` follow `engine_flags` on the command line of one engine each."""

    def __init__(
        self,
        cluster: Cluster,
        kind: type[Engine],
        *engine_flags: object,
        flags_by_worker: Sequence[Sequence[object]] = ((), ()),
        disk: bool = False,
        node_env: Env = None,
        engine_env: Env = None,
    ) -> None:
        self.is_real = issubclass(kind, Vllm)
        self.gateway = cluster.up("--role", "router,gateway", env=node_env)
        self.workers = []
        for name, own_flags in zip("ab", flags_by_worker, strict=True):
            socket = cluster.dir / f"{name}.sock"
            flags = [*connector_flags(socket, timeout_seconds=2), *engine_flags, *own_flags]
            env = {"VLLM_SERVER_DEV_MODE": "1", **(engine_env or {})}
            engine = cluster.start(kind, *flags, env=env, wait=False)
            flags = ["--role", "worker", *engine.node_flags, "--kv-connector-socket", socket]
            if disk:
                flags += ["--kv-disk-dir", cluster.dir / name, "--kv-disk-size", "2GiB"]
            node = cluster.join(self.gateway, *flags, env=node_env, wait=False)
            self.workers.append(Worker(engine, node, cluster.dir / name if disk else None))
        self.wait_ready()

    def wait_ready(self, *workers: Worker) -> None:
        for worker in workers or self.workers:
            worker.engine.wait_ready()
            worker.node.wait_ready()
            wait_until(lambda worker=worker: self._is_serving(worker), worker.node.name)
            worker.wait_idle()

    def restart_nodes(self, roles: tuple[str, str] = ("both", "both"), **settings: str) -> None:
        """Kills and restarts the worker nodes. The engines keep running and reconnect."""
        settings = {"kv_transport": "auto", **settings}
        settings["allow_unencrypted_kv"] = "on" if settings["kv_transport"] == "ucx" else "off"
        for worker, role in zip(self.workers, roles, strict=True):
            for name, value in {**settings, "worker_role": role}.items():
                worker.node.env[f"STARLING_{name.upper()}"] = value
            worker.node.restart(wait=False)
        self.wait_ready()

    def switch_roles(self, roles: tuple[str, str], **settings: str) -> None:
        """Like `restart_nodes`, but without calibration, so both workers seem equally fast.

        On shared cores, measured speeds can differ enough for the router not to disaggregate.
        """
        self.restart_nodes(**settings)
        for worker, role in zip(self.workers, roles, strict=True):
            self.gateway.cli("workers", "role", worker.node.worker, role)

        def listed_roles() -> list[str]:
            rows = self.gateway.cli_json("instances")
            return sorted(row["status"]["role"] for row in rows if row["kind"] == "worker")

        wait_until(lambda: listed_roles() == sorted(roles), "the new roles")
        self.wait_ready()

    def drain(self, prompts: list[list[int]], after_chunks: int, **params: Any) -> list[Completion]:
        """Starts a stream for each prompt on the first worker, and migrates all to the second."""
        source, target = self.workers
        # Every stream starts on the source, because the target joins later.
        assert target.node.terminate() == 0
        with ThreadPoolExecutor(len(prompts)) as pool:
            streams = list(pool.map(lambda prompt: self.gateway.stream(prompt, **params), prompts))
        for stream in streams * after_chunks:
            next(stream)

        source.engine.freeze()
        try:
            target.node.restart()
            self.wait_ready(target)
        finally:
            source.engine.resume()

        self._tokens_before_drain = {
            kind: prompt_tokens(target.engine, kind)
            for kind in ("local_compute", "external_kv_transfer")
        }
        migrations = "starling_gateway_migrations_total"
        num_before = self.gateway.metric(migrations, outcome="migrated")
        self.gateway.cli("workers", "drain", source.node.worker)
        completions = [stream.finish() for stream in streams]

        target.wait_idle()
        source.wait_idle()
        assert self.gateway.metric(migrations, outcome="migrated") - num_before == len(prompts)
        return completions

    def drained_tokens(self, source: str) -> float:
        """Counts the target's prompt tokens in the last `drain`, without those of its start-up."""
        return prompt_tokens(self.workers[1].engine, source) - self._tokens_before_drain[source]

    def _is_serving(self, worker: Worker) -> bool:
        node = worker.node
        assert worker.engine.is_running(), f"the engine of {node.name} exited"
        try:
            self.gateway.complete([1000], node.pin, max_tokens=1)
        except (HttpError, IndexError):
            return False
        passes_through = node.env.get("STARLING_PROCESSING") == "engine"
        return passes_through or node.metric("starling_kv_connector_up") == 1
