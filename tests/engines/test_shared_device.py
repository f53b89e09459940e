"""Three managed engines take turns on one nominal device."""

import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPException
from pathlib import Path

import pytest

from harness import ROOT, Client, Cluster, Engine, HttpError, Node, Sglang, free_port, wait_until
from harness.kv_connector import random_prompt
from harness.process import START_TIMEOUT_S
from harness.tiny_models import TinyLlama
from harness.weights import write_retrained

pytestmark = pytest.mark.vllm

PROMPT = random_prompt(0, 100)
WAKE_SECONDS = "starling_engine_wake_seconds"


class Model:
    """A node and its engine, with weights of its own."""

    def __init__(self, cluster: Cluster, gateway: Node, kind: type[Engine], seed: int) -> None:
        self.name = f"{kind.kind}-{seed}"
        self.kind = kind
        self.engine = Client(free_port())
        self.saver_file = cluster.dir / f"{self.name}.asleep"

        base = TinyLlama.checkpoint()
        weights = str(write_retrained(cluster.dir / self.name, Path(base), seed))
        command = [weights if word == base else word for word in kind.base_command()]
        command += ["--port", str(self.engine.port)]
        env = kind.base_env()
        if kind is Sglang:
            command += ["--model-path", weights]
            env["PYTHONPATH"] += f":{ROOT / 'tests/engines/environments/sglang_site'}"
            env["MEMORY_SAVER_FILE"] = str(self.saver_file)
        else:
            command += ["--no-enable-sleep-mode"]

        flags = ["--engine", kind.kind, "--served-model-name", self.name, "--kv-connector", "off"]
        flags += ["--shared-devices", f"{cluster.dir}/device,min-stay-secs=2"]
        self.node = cluster.join(gateway, *flags, "--", *command, env=env, wait=False)

    def wait_ready(self) -> None:
        wait_until(self.pids, "the engine's turn to start")
        started_at = time.monotonic()
        self.node.wait_ready()
        self.cold_start_s = time.monotonic() - started_at
        self.expected = self.engine.complete(PROMPT).text

    def pids(self) -> list[int]:
        return list(map(int, re.findall(r"engine process started pid=(\d+)", self.node.log())))

    def uses_device(self) -> bool:
        """Asks the engine. A process that does not answer yet is starting."""
        pids = self.pids()
        if not pids:
            return False
        if self.kind is Sglang:
            return not self.saver_file.exists()
        try:
            return not self.engine.get("/is_sleeping")["is_sleeping"]
        except (OSError, HTTPException, HttpError):
            return Path(f"/proc/{pids[-1]}").exists()

    def count_wakes(self) -> float:
        return self.node.metric(f"{WAKE_SECONDS}_count")

    def check_answer(self, gateway: Node) -> None:
        assert gateway.complete(PROMPT, model=self.name).text == self.expected


@contextmanager
def check_exclusion(models: list[Model]) -> Iterator[None]:
    stop = threading.Event()

    def watch() -> set[str]:
        seen = set()
        while not stop.wait(0.05):
            # One pass can span a handover, but the first engine is then asleep in the next.
            users = [model for model in models if model.uses_device()]
            names = [model.name for model in users if model.uses_device()]
            assert len(names) <= 1, names
            seen.update(names)
        return seen

    with ThreadPoolExecutor() as pool:
        watcher = pool.submit(watch)
        try:
            yield
        finally:
            stop.set()
        assert watcher.result() == {model.name for model in models}


def alternate(gateway: Node, models: list[Model]) -> None:
    """Keeps all models busy until each has woken three more times."""
    targets = {model: model.count_wakes() + 3 for model in models}
    failed = threading.Event()

    def step(model: Model) -> bool:
        model.check_answer(gateway)
        return failed.is_set() or all(other.count_wakes() >= targets[other] for other in models)

    def run(model: Model) -> None:
        try:
            wait_until(lambda: step(model), "three turns of each model", START_TIMEOUT_S)
        except Exception:
            failed.set()
            raise

    with ThreadPoolExecutor(len(models)) as pool:
        list(pool.map(run, models))


@pytest.mark.parametrize("third", [TinyLlama, pytest.param(Sglang, marks=pytest.mark.sglang)])
def test_three_engines_alternate_and_outlive_a_kill(cluster: Cluster, third: type[Engine]) -> None:
    gateway = cluster.up("--role", "router,gateway")
    models: list[Model] = []

    with check_exclusion(models):
        for seed, kind in enumerate([TinyLlama, TinyLlama, third]):
            models.append(Model(cluster, gateway, kind, seed))
            models[-1].wait_ready()
        assert len({model.expected for model in models}) == 3
        wait_until(lambda: len(gateway.get("/v1/models")["data"]) == 3, "all models")
        alternate(gateway, models)

        victim, *others = models
        victim.check_answer(gateway)
        os.kill(victim.pids()[-1], signal.SIGKILL)
        alternate(gateway, others)
        alternate(gateway, models)
        assert [len(model.pids()) for model in models] == [2, 1, 1]

    for model in models:
        wake_s = model.node.metric(f"{WAKE_SECONDS}_sum") / model.count_wakes()
        print(f"{model.name}: wake {wake_s:.2f} s, cold start {model.cold_start_s:.1f} s")
        assert wake_s < model.cold_start_s
