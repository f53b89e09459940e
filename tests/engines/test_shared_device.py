"""Three managed engines, which only their nodes can reach, take turns on one nominal device."""

import os
import re
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property
from http.client import HTTPException
from pathlib import Path

import pytest

from harness import ROOT, Client, Cluster, Engine, HttpError, Node, Sglang, wait_until
from harness.kv_connector import random_prompt
from harness.managed import ManagedClient
from harness.paths import NEWEST_VLLM
from harness.process import START_TIMEOUT_S
from harness.tiny_models import TinyLlama
from harness.weights import write_retrained

pytestmark = pytest.mark.vllm

PROMPT = random_prompt(0, 100)
WAKE_SECONDS = "starling_engine_wake_seconds"
NewestVllm = TinyLlama.on_release(NEWEST_VLLM)


class Model:
    """A node and its engine, with weights of its own."""

    def __init__(self, cluster: Cluster, gateway: Node, kind: type[Engine], seed: int) -> None:
        self.name = f"{kind.kind}-{seed}"
        self.kind = kind
        self.saver_file = cluster.dir / f"{self.name}.asleep"

        base = TinyLlama.checkpoint()
        self.weights = str(write_retrained(cluster.dir / self.name, Path(base), seed))
        command = [self.weights if word == base else word for word in kind.base_command()]
        env = kind.base_env()
        if kind is Sglang:
            # The node has to merge this file with the one that holds the key.
            config = cluster.dir / "sglang.yaml"
            config.write_text("---\nrandom-seed: 77\n")
            command += ["--model-path", self.weights, "--config", str(config)]
            env["PYTHONPATH"] += f":{ROOT / 'tests/engines/environments/sglang_site'}"
            env["MEMORY_SAVER_FILE"] = str(self.saver_file)
        else:
            command += ["--no-enable-sleep-mode"]
            env["VLLM_RELOAD_MODE"] = "layerwise"

        flags = ["--engine", kind.kind, "--served-model-name", self.name, "--kv-connector", "off"]
        flags += ["--shared-devices", f"{cluster.dir}/device,min-stay-secs=2"]
        self.node = cluster.join(gateway, *flags, "--", *command, env=env, wait=False)

    @cached_property
    def engine(self) -> ManagedClient:
        return ManagedClient(self.node)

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

    def check_bypass_is_refused(self) -> None:
        assert self.engine.runtime_dir.stat().st_mode & 0o777 == 0o700
        if self.kind is not Sglang:
            assert not find_tcp_ports(self.pids()[-1])
            return

        assert self.engine.port in find_tcp_ports(self.pids()[-1])
        assert self.engine.get("/server_info")["random_seed"] == 77
        command_line = Path(f"/proc/{self.pids()[-1]}/cmdline").read_text()
        assert self.engine.key not in command_line + self.node.log()
        for path in ["/generate", "/v1/completions", "/update_weights_from_disk", "/flush_cache"]:
            with pytest.raises(HttpError) as refusal:
                Client(self.engine.port).post(path, {})
            assert refusal.value.status == 401


def find_tcp_ports(pid: int) -> set[int]:
    """Returns the ports on which a process listens."""
    files = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(OSError):
            files.add(os.readlink(descriptor))

    tables = Path("/proc/net").glob("tcp*")
    rows = [line.split() for table in tables for line in table.read_text().splitlines()]
    listeners = [row for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in files]
    return {int(row[1].split(":")[1], 16) for row in listeners}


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


@pytest.mark.parametrize("third", [NewestVllm, pytest.param(Sglang, marks=pytest.mark.sglang)])
def test_three_engines_alternate_and_outlive_a_kill(cluster: Cluster, third: type[Engine]) -> None:
    gateway = cluster.up("--role", "router,gateway")
    models: list[Model] = []

    with check_exclusion(models):
        for seed, kind in enumerate([NewestVllm, NewestVllm, third]):
            models.append(Model(cluster, gateway, kind, seed))
            models[-1].wait_ready()
            models[-1].check_bypass_is_refused()
        assert len({model.expected for model in models}) == 3
        wait_until(lambda: len(gateway.get("/v1/models")["data"]) == 3, "all models")
        alternate(gateway, models)

        victim, *others = models
        victim.check_answer(gateway)
        os.kill(victim.pids()[-1], signal.SIGKILL)
        alternate(gateway, others)
        alternate(gateway, models)
        assert [len(model.pids()) for model in models] == [2, 1, 1]

        for model in others:
            gateway.cli("weights", "update", model.name, victim.weights)
            model.expected = victim.expected
            model.check_answer(gateway)

    for model in models:
        wake_s = model.node.metric(f"{WAKE_SECONDS}_sum") / model.count_wakes()
        print(f"{model.name}: wake {wake_s:.2f} s, cold start {model.cold_start_s:.1f} s")
        assert wake_s < model.cold_start_s
