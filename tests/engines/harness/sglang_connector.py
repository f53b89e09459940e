"""A frontend and workers whose SGLang servers run Starling's KV connector."""

import json
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .client import API_KEY, Completion, HttpError
from .cluster import Cluster
from .engines import Sglang
from .kv_connector import random_prompt
from .node import Node
from .paths import ROOT
from .process import wait_until

PAGE_SIZE = Sglang.block_size
SITE = ROOT / "tests/engines/environments/sglang_site"
OUTPUT = {"logprobs": 1, "ignore_eos": True, "return_tokens_as_token_ids": True}
# Rounding depends on how a prompt is split into steps.
LOGPROB_TOLERANCE = 1e-3


class OverlappedSglang(Sglang):
    """Schedules a step before the last one's output is processed, as is the default on GPUs."""

    @classmethod
    def base_command(cls) -> list[str]:
        return [word for word in super().base_command() if word != "--disable-overlap-schedule"]


def linker_flags(socket: Path, module: str = "starling.sglang") -> list[str]:
    config = {
        "linker": "StarlingLinker",
        "linker_module_path": module,
        "linker_extra_config": {"socket": str(socket)},
    }
    return [
        "--enable-unified-cache-external-linker",
        "--unified-cache-external-linker-backend=dynamic",
        f"--unified-cache-external-linker-config={json.dumps(config)}",
    ]


def read_output(completion: Completion, index: int = 0) -> tuple[list[int], list[float]]:
    """Returns the token IDs and log probabilities of one choice."""
    choices = [each for each in completion.choices if each["index"] == index]
    entries = [each["logprobs"] for each in choices if each.get("logprobs")]
    tokens = [int(token.removeprefix("token_id:")) for each in entries for token in each["tokens"]]
    return tokens, [value for each in entries for value in each["token_logprobs"]]


@dataclass
class Worker:
    engine: Sglang
    node: Node

    def wait_idle(self) -> None:
        for name in [self.node.running_metric, "starling_kv_connector_blocks_pinned"]:
            wait_until(lambda name=name: self.node.metric(name) == 0, f"no {name}")

    def flush(self) -> None:
        self.engine.request("/flush_cache?timeout=60", {}).read()

    def clear_engine_cache(self) -> None:
        """Also overwrites the first pages, whose old bytes could pass for loaded ones."""
        self.wait_idle()
        self.flush()
        self.engine.complete(random_prompt(-1000, 800), max_tokens=1)
        self.flush()

    def count_loads(self) -> float:
        """Reads SGLang's own count of the prefixes that it has loaded."""
        return self.engine.metric("sglang:linker_prefetch_requests_total", outcome="published")

    def equals_cold_run(self, prompt: list[int], completion: Completion, **fields: Any) -> bool:
        """Scores each choice without any cache. Every token must be the greedy one, up to a tie."""
        for index in {choice["index"] for choice in completion.choices}:
            tokens, logprobs = read_output(completion, index)
            assert tokens
            request = {
                "input_ids": prompt + tokens,
                "sampling_params": {"max_new_tokens": 0},
                "cache_salt": uuid.uuid4().hex,
                "return_logprob": True,
                "logprob_start_len": len(prompt) - 1,
                "top_logprobs_num": 1,
            }
            cold = self.engine.post("/generate", request | fields)["meta_info"]
            scores = cold["input_token_logprobs"][1:], cold["input_top_logprobs"][1:]
            for actual, chosen, [best] in zip(logprobs, *scores, strict=True):
                if not all(abs(actual - each[0]) < LOGPROB_TOLERANCE for each in (chosen, best)):
                    return False
        return True


class Deployment:
    """Starts a worker for each list of engine flags."""

    def __init__(
        self,
        cluster: Cluster,
        *flags_by_worker: Sequence[object],
        kind: type[Sglang] = OverlappedSglang,
    ) -> None:
        self.dir = cluster.dir
        self.fault_file = cluster.dir / "fault"
        self.gateway = cluster.up("--role", "router,gateway")
        self.workers: list[Worker] = []

        for index, own_flags in enumerate(flags_by_worker):
            socket = cluster.dir / f"{index}.sock"
            env = {
                "PYTHONPATH": f"{ROOT / 'python/src'}:{SITE}",
                "FAULT_FILE": str(self.fault_file),
                "SGLANG_CPU_OMP_THREADS_BIND": "0|1"
                if {"--tp-size", "--dp-size"} & {*own_flags}
                else "all",
            }
            flags = [*linker_flags(socket, "faulty_linker"), "--admin-api-key", API_KEY]
            engine = cluster.start(kind, *flags, "--sleep-on-idle", *own_flags, env=env, wait=False)

            flags = ["--role", "worker", *engine.node_flags, "--kv-connector-socket", socket]
            flags += ["--kv-host-size", "256MiB", "--label", "revision=test"]
            flags += ["--kv-disk-dir", cluster.dir / f"disk{index}", "--kv-disk-size", "1GiB"]
            self.workers.append(Worker(engine, cluster.join(self.gateway, *flags, wait=False)))
        self.wait_ready()

    def wait_ready(self) -> None:
        for worker in self.workers:
            worker.engine.wait_ready()
            worker.node.wait_ready()
            wait_until(lambda worker=worker: self._is_serving(worker), worker.node.name)

    def connector_status(self, worker: Worker) -> str:
        rows = self.gateway.cli_json("workers")["workers"]
        [row] = [row for row in rows if worker.node.worker in row.values()]
        return row["kv_connector"]

    def complete(self, worker: Worker, prompt: list[int], **params: Any) -> Completion:
        return self.gateway.complete(prompt, worker.node.pin, **OUTPUT, **params)

    def _is_serving(self, worker: Worker) -> bool:
        assert worker.engine.is_running(), f"the engine of {worker.node.name} exited"
        try:
            self.complete(worker, [1000], max_tokens=1)
        except (HttpError, IndexError):
            return False
        return self.connector_status(worker) != "checking"
