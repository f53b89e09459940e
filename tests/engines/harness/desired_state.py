"""Two workers that change through the admin API, and traffic that is checked against cold runs."""

import itertools
import json
import random
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

from .client import API_KEY, Completion, Headers, HttpError, Stream
from .cluster import Cluster
from .engines import SERVED_NAME, Engine
from .kv_connector import Worker, connector_flags, random_prompt
from .oracle import Oracle, Output, Weights
from .paths import NEWEST_VLLM
from .process import wait_until
from .sglang_connector import OUTPUT, OverlappedSglang, linker_flags, read_output
from .tiny_models import TinyLlama
from .weights import RANK, write_adapter, write_retrained

NUM_SLOTS = 2
NUM_CLIENTS = 6
SHORT_OUTPUT = 16
LONG_OUTPUT = 300
PROMPTS = [random_prompt(0, 96) + random_prompt(seed, 70) for seed in range(1, 4)]


def start_engine(cluster: Cluster, kind: str, socket: Path | None) -> Engine:
    flags = ["--enable-lora", "--max-lora-rank", RANK]
    if kind == "vllm":
        flags += ["--max-loras", NUM_SLOTS, "--max-cpu-loras", NUM_SLOTS]
        flags += ["--num-gpu-blocks-override", 128]
        flags += ["--worker-extension-cls", "file_weight_transfer.WorkerExtension"]
        flags += ["--weight-transfer-config", json.dumps({"backend": "file"})]
        flags += connector_flags(socket) if socket else []
        env = {
            "VLLM_SERVER_DEV_MODE": "1",
            "VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1",
            "VLLM_RELOAD_MODE": "layerwise",
        }
        return cluster.start(TinyLlama.on_release(NEWEST_VLLM), *flags, env=env, wait=False)

    flags += ["--max-device-loras", NUM_SLOTS, "--max-host-loras", NUM_SLOTS]
    flags += ["--lora-backend", "torch_native", "--lora-target-modules", "q_proj", "v_proj"]
    flags += ["--model-path", TinyLlama.checkpoint(), "--admin-api-key", API_KEY, "--sleep-on-idle"]
    flags += linker_flags(socket) if socket else []
    env = {"SGLANG_CPU_OMP_THREADS_BIND": "all"}
    return cluster.start(OverlappedSglang, *flags, env=env, wait=False)


class Fleet:
    """Records what each adapter name and weights version should stand for."""

    def __init__(self, cluster: Cluster, kind: str, has_connector: bool) -> None:
        self.cluster = cluster
        self.kind = kind
        self.base = Path(TinyLlama.checkpoint())
        self.checkpoints = {0: self.base}
        # Every attempted registration of a name, and the index of the last that has returned.
        self.adapters: dict[str, list[Path | None]] = {SERVED_NAME: [None]}
        self.registered = {SERVED_NAME: 0}
        self._has_connector = has_connector
        self._seeds = itertools.count(1)

        (cluster.dir / "api.keys").write_text(f"{API_KEY} scopes=admin,pin,view\n")
        self._engine_key = cluster.dir / "engine.key"
        self._engine_key.touch(mode=0o600)
        self._engine_key.write_text(API_KEY)

        self.gateway = cluster.up("--role", "router,gateway")
        self.oracle = Oracle(start_engine(cluster, kind, socket=None), self.base)
        self.workers = [self._start_worker(name) for name in "ab"]
        cluster.wait_ready()
        self.wait_serving()

    @property
    def version(self) -> int:
        return max(self.checkpoints)

    def wait_serving(self) -> None:
        """Also restarts the engines that have been killed."""
        for worker in self.workers:
            if not worker.engine.is_running():
                worker.engine.restart()
            wait_until(lambda each=worker: self._is_serving(each), f"{worker.node.name} to serve")

    def write_adapter(self, base: Path | None = None, rank: int = RANK) -> Path:
        seed = next(self._seeds)
        directory = self.cluster.dir / f"adapter-{seed}"
        write_adapter(directory, base or self.base, seed, rank)
        return directory

    def write_checkpoint(self) -> Path:
        seed = next(self._seeds)
        return write_retrained(self.cluster.dir / f"checkpoint-{seed}", self.base, seed)

    def admin(self, path: str, **body: object) -> Any:
        return self.gateway.post(f"/admin/{path}", {"model": SERVED_NAME, **body})

    def add_adapter(self, name: str) -> None:
        """Registers new random weights under `name`."""
        history = self.adapters.setdefault(name, [])
        history.append(self.write_adapter())
        self.admin("adapters/add", name=name, source=str(history[-1]))
        self.registered[name] = len(history) - 1

    def update_weights(self, **options: object) -> None:
        checkpoint = self.write_checkpoint()
        self.admin("weights/update", checkpoint=str(checkpoint), **options)
        self.wait_complete(checkpoint)

    def wait_complete(self, checkpoint: Path) -> None:
        """Waits for the running update, whose weights are those of `checkpoint`."""
        update = self.wait_settled()["update"]
        assert update["stage"] == "complete", update

        version = update["target"]["tag"]["version"]
        assert version > self.version, update
        self.checkpoints[version] = checkpoint

    def wait_settled(self) -> Any:
        try:
            wait_until(lambda: self.admin("weights/status")["is_settled"], "the update to settle")
        finally:
            status = self.admin("weights/status")
            print(f"update status: {status}")
        return status

    def worker_versions(self) -> list[int]:
        return [worker["tag"]["version"] for worker in self.admin("weights/status")["workers"]]

    def find_worker(self, request_id: str) -> Worker:
        """Returns the worker to which a request was last routed."""
        _, decision = self.gateway.cli_json("requests", request_id)["decisions"][-1]
        chosen = str(decision["candidates"][decision["chosen"]]["worker"])
        return next(worker for worker in self.workers if worker.node.name in chosen)

    def _start_worker(self, name: str) -> Worker:
        socket = self.cluster.dir / f"{name}.sock" if self._has_connector else None
        engine = start_engine(self.cluster, self.kind, socket)

        flags = ["--role", "worker", *engine.node_flags, "--engine-api-key-file", self._engine_key]
        if socket:
            flags += ["--kv-connector-socket", socket, "--kv-host-size", "64MiB"]
        return Worker(engine, self.cluster.join(self.gateway, *flags, wait=False))

    def _is_serving(self, worker: Worker) -> bool:
        assert worker.engine.is_running(), f"the engine of {worker.node.name} exited"
        try:
            self.gateway.complete([1000], worker.node.pin, model=SERVED_NAME, max_tokens=1)
        except (HttpError, IndexError):
            return False
        return not self._has_connector or worker.node.metric("starling_kv_connector_up") == 1


def read_weights_version(body: HTTPResponse) -> int:
    """A stream that has waited long has a comment in place of the header."""
    header = "x-starling-weights-version"
    if header in body.headers:
        return int(body.headers[header])

    while not (line := body.readline().decode()).startswith(f": {header}:"):
        assert line.startswith((":", "\n")), f"the stream names no weights before {line!r}"
    return int(line.rpartition(":")[2])


@dataclass
class Response:
    request_id: str
    model: str
    version: int
    # What `model` stood for between the request's start and the response's headers.
    adapters: list[Path | None]
    prompt: list[int] = field(repr=False)
    output: Output = field(repr=False, default_factory=list)


class Traffic:
    """Sends greedy requests, none of which may fail, and collects the responses."""

    def __init__(self, fleet: Fleet, models: Sequence[str]) -> None:
        self.responses: list[Response] = []
        self._fleet = fleet
        self._models = models
        self._pool = ThreadPoolExecutor(2 * NUM_CLIENTS)
        self._tasks: list[Future[Any]] = []

    @contextmanager
    def running(self) -> Iterator["Traffic"]:
        """Runs concurrent clients from before the block until after it, and verifies the output."""
        stopped = threading.Event()
        with self._pool:
            for seed in range(NUM_CLIENTS):
                self._tasks.append(self._pool.submit(self._run_client, seed, stopped))
            try:
                self.wait_for_every_model()
                yield self
                self.wait_for_every_model()
            finally:
                stopped.set()

        self._raise_failures()
        self.verify()

    def wait_for_every_model(self) -> None:
        # Skips as many responses as there are requests in flight.
        start = len(self.responses) + NUM_CLIENTS

        def has_response(model: str) -> bool:
            self._raise_failures()
            return any(response.model == model for response in self.responses[start:])

        for model in self._models:
            wait_until(lambda model=model: has_response(model), f"a response from {model}")

    def complete(self, model: str, prompt: list[int], headers: Headers = None) -> None:
        response, body = self._send(model, prompt, headers, max_tokens=SHORT_OUTPUT)
        self._record(response, Completion(body.headers, [json.load(body)]), SHORT_OUTPUT)

    def complete_on_every_worker(self) -> None:
        for worker, model in itertools.product(self._fleet.workers, self._models):
            self.complete(model, PROMPTS[0], worker.node.pin)

    def start_long_stream(self, model: str, headers: Headers = None) -> str:
        """Returns the request ID after the first chunk, and reads the rest in the background."""
        response, body = self._send(model, PROMPTS[0], headers, max_tokens=LONG_OUTPUT, stream=True)
        stream = Stream(body)
        next(stream)

        task = self._pool.submit(lambda: self._record(response, stream.finish(), LONG_OUTPUT))
        self._tasks.append(task)
        return response.request_id

    def verify(self) -> None:
        """Checks each response against a cold run with the weights version that it names."""
        oracle = self._fleet.oracle
        used = set()
        wrong = []

        # In this order, the oracle loads each set of weights about once.
        self.responses.sort(key=lambda each: (each.version, str(each.adapters), -len(each.output)))
        for response in self.responses:
            assert response.version in self._fleet.checkpoints, f"uncommitted weights: {response}"
            checkpoint = self._fleet.checkpoints[response.version]
            candidates = [Weights(checkpoint, adapter) for adapter in response.adapters]
            used.update(candidates)

            mismatches = [
                oracle.find_mismatch(each, response.prompt, response.output) for each in candidates
            ]
            if all(mismatches):
                wrong.append(f"{response}: {mismatches}")

        summary = f"{len(wrong)} of {len(self.responses)} responses differ from a cold run"
        print(summary)
        assert self.responses and not wrong, "\n".join([summary, *wrong[:20]])
        oracle.assert_distinguishes(sorted(used, key=str), PROMPTS[0])

    def _run_client(self, seed: int, stopped: threading.Event) -> None:
        rng = random.Random(seed)
        models = itertools.cycle(rng.sample(self._models, len(self._models)))
        while not stopped.wait(rng.uniform(0, 0.2)):
            [send] = rng.choices([self.complete, self._stream, self._cancel], weights=[2, 2, 1])
            send(next(models), rng.choice(PROMPTS))

    def _stream(self, model: str, prompt: list[int]) -> None:
        response, body = self._send(model, prompt, None, max_tokens=SHORT_OUTPUT, stream=True)
        self._record(response, Stream(body).finish(), SHORT_OUTPUT)

    def _cancel(self, model: str, prompt: list[int]) -> None:
        """Disconnects after the first chunk, and again while a request may wait for its adapter."""
        _, body = self._send(model, prompt, None, max_tokens=LONG_OUTPUT, stream=True)
        with body:
            next(Stream(body))

        request = {"model": self._models[self._models.index(model) - 1], "prompt": prompt}
        with closing(self._fleet.gateway.send("/v1/completions", request)):
            time.sleep(0.05)

    def _send(
        self, model: str, prompt: list[int], headers: Headers, **params: object
    ) -> tuple[Response, HTTPResponse]:
        fleet = self._fleet
        min_version = fleet.version
        registered = fleet.registered[model]

        request = {"model": model, "prompt": prompt, "temperature": 0, **OUTPUT, **params}
        body = fleet.gateway.request("/v1/completions", request, headers)

        response = Response(
            request_id=body.headers["x-request-id"],
            model=model,
            version=read_weights_version(body),
            adapters=fleet.adapters[model][registered:],
            prompt=prompt,
        )
        assert response.version >= min_version, f"{response} began after update {min_version}"
        return response, body

    def _record(self, response: Response, completion: Completion, num_tokens: int) -> None:
        response.output = list(zip(*read_output(completion), strict=True))
        assert len(response.output) == num_tokens, f"{response} has {len(response.output)} tokens"
        self.responses.append(response)

    def _raise_failures(self) -> None:
        for task in self._tasks:
            if task.done():
                task.result()
