"""Two vLLM servers with host and disk tiers change through their own API, under traffic.

The oracle is the engine itself: the same prompt, sent directly under a new cache salt.
"""

import os
import random
import threading
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from harness import SERVED_NAME, Client, Cluster, HttpError, wait_until
from harness.kv_connector import (
    FORCED_OUTPUT,
    Deployment,
    Worker,
    connector_flags,
    logprobs,
    prompt_tokens,
    random_prompt,
)
from harness.tiny_models import TinyLlama
from harness.weights import RANK, write_adapter, write_retrained

pytestmark = pytest.mark.vllm

SEED = int(os.environ.get("STARLING_TEST_SEED", "1"))
CHANGES = ["reload", "revert", "adapter", "pause", "sleep", "reset"]
ADAPTER = "law"
NUM_CLIENTS = 3
# With and without the adapter, the prompts take twice the engine's cache.
PROMPTS = [random_prompt(0, 96) + random_prompt(seed, 330) for seed in range(1, 5)]
QUERIES = [(model, index) for model in (SERVED_NAME, ADAPTER) for index in range(len(PROMPTS))]
ENGINE_FLAGS = ["--num-gpu-blocks-override", 44, "--max-model-len", 1024]

Query = tuple[str, int]


@dataclass(frozen=True)
class Weights:
    checkpoint: Path
    adapter_seed: int


@dataclass
class Answer:
    query: Query
    # What the eligible engines held from the request's start to its end.
    candidates: set[Weights]
    overlaps_update: bool
    result: list[float] | HttpError


class Replica:
    """A worker, and the weights that its engine has held."""

    def __init__(self, worker: Worker) -> None:
        self.engine = worker.engine
        self.node = worker.node
        self.history = [Weights(Path(TinyLlama.checkpoint()), adapter_seed=0)]
        # The index in `history` of the last update that has returned.
        self.completed = 0
        self._adapter_dir = self.node.data_dir.with_suffix(".adapter")
        self.load_adapter(seed=0, is_in_place=True)

    def post(self, path: str, **body: object) -> None:
        self.engine.request(path, body).read()

    def reload(self, checkpoint: Path) -> None:
        self.history.append(replace(self.history[-1], checkpoint=checkpoint))
        self.post(
            "/collective_rpc", method="reload_weights", kwargs={"weights_path": str(checkpoint)}
        )
        self.completed += 1

    def load_adapter(self, seed: int, is_in_place: bool) -> None:
        self.history.append(replace(self.history[-1], adapter_seed=seed))
        write_adapter(self._adapter_dir, self.history[0].checkpoint, seed)
        if not is_in_place:
            self.post("/v1/unload_lora_adapter", lora_name=ADAPTER)
        path = str(self._adapter_dir)
        self.post(
            "/v1/load_lora_adapter", lora_name=ADAPTER, lora_path=path, load_inplace=is_in_place
        )
        self.completed += 1


class Fleet:
    def __init__(self, deployment: Deployment, directory: Path) -> None:
        self.gateway = deployment.gateway
        self.directory = directory
        self.replicas = [Replica(worker) for worker in deployment.workers]
        self.answers: list[Answer] = []
        self._cold_runs: dict[tuple[Weights, Query], list[float]] = {}

        for replica in self.replicas:
            wait_until(
                lambda each=replica: f"adapter.{ADAPTER}" in self.status(each), "the adapter"
            )
            self.record_cold_runs(replica)

    def status(self, replica: Replica) -> dict[str, str]:
        rows = self.gateway.cli_json("instances")
        return next(
            row["status"]
            for row in rows
            if row["node"] == replica.node.name and row["kind"] == "worker"
        )

    def change(self, kind: str, replica: Replica, rng: random.Random) -> None:
        current = replica.history[-1]
        if kind == "reload":
            seed = rng.getrandbits(32)
            replica.reload(write_retrained(self.directory / str(seed), current.checkpoint, seed))
        elif kind == "revert":
            earlier = [each.checkpoint for other in self.replicas for each in other.history]
            replica.reload(
                rng.choice([each for each in earlier if each != current.checkpoint] or earlier)
            )
        elif kind == "adapter":
            replica.load_adapter((current.adapter_seed + rng.randint(1, 2)) % 3, rng.random() < 0.7)
        elif kind == "reset":
            replica.post("/pause?mode=wait&clear_cache=false")
            replica.post("/reset_prefix_cache?reset_external=true")
            replica.post("/resume")
        else:
            mode = rng.choice(["abort", "wait", "keep"])
            phase, end = ("paused", "/resume") if kind == "pause" else ("asleep", "/wake_up")
            replica.post(f"/{kind}?mode={mode}")
            wait_until(lambda: self.status(replica)["phase"] == phase, phase)
            replica.post(end)

    def record_cold_runs(self, replica: Replica) -> None:
        for query in QUERIES:
            if (key := (replica.history[-1], query)) not in self._cold_runs:
                self._cold_runs[key] = complete(replica.engine, query, cache_salt=uuid.uuid4().hex)

    def ask(self, replica: Replica | None, query: Query) -> None:
        starts = {each: each.completed for each in ([replica] if replica else self.replicas)}
        try:
            result: list[float] | HttpError = complete(
                self.gateway, query, replica and replica.node.pin
            )
        except HttpError as error:
            result = error

        held = [weights for each, start in starts.items() for weights in each.history[start:]]
        self.answers.append(Answer(query, set(held), len(held) > len(starts), result))

    def ask_until_restored(self, replica: Replica, model: str) -> None:
        def restores() -> bool:
            before = prompt_tokens(replica.engine, "external_kv_transfer")
            for index in range(len(PROMPTS)):
                self.ask(replica, (model, index))
            return prompt_tokens(replica.engine, "external_kv_transfer") > before

        wait_until(restores, "blocks to be restored")

    @contextmanager
    def traffic(self) -> Iterator[None]:
        stopped = threading.Event()

        def run_client(rng: random.Random) -> None:
            while not stopped.wait(rng.uniform(0, 0.6)):
                self.ask(rng.choice([*self.replicas, None]), rng.choice(QUERIES))
                if rng.random() < 0.2:
                    self.gateway.stream(
                        rng.choice(PROMPTS), model=SERVED_NAME, max_tokens=100
                    ).close()

        with ThreadPoolExecutor(NUM_CLIENTS) as pool:
            clients = [pool.submit(run_client, random.Random(n)) for n in range(NUM_CLIENTS)]
            try:
                yield
            finally:
                stopped.set()
        for client in clients:
            client.result()

    def judge(self, answer: Answer) -> str:
        if isinstance(answer.result, HttpError):
            is_retryable = answer.result.status == 503 or "; retry" in answer.result.body
            is_expected = answer.overlaps_update and is_retryable
            return "ended by an update" if is_expected else f"failed: {answer.result}"
        expected = [self._cold_runs[weights, answer.query] for weights in answer.candidates]
        is_right = pytest.approx(answer.result, abs=TinyLlama.logprob_tolerance) in expected
        return "right" if is_right else "wrong"

    def run(self, kinds: list[str], rng: random.Random) -> Counter[str]:
        """Applies the changes under traffic, and counts the answers by verdict."""
        self.answers.clear()
        with self.traffic():
            for kind in kinds:
                replica = rng.choice(self.replicas)
                self.change(kind, replica, rng)
                self.ask_until_restored(replica, ADAPTER)
                self.ask_until_restored(replica, SERVED_NAME)
                self.record_cold_runs(replica)
        return Counter(map(self.judge, self.answers))


def complete(
    client: Client, query: Query, pin: dict[str, str] | None = None, **params: str
) -> list[float]:
    model, index = query
    return logprobs(client.complete(PROMPTS[index], pin, model=model, **FORCED_OUTPUT, **params))


@pytest.fixture(scope="module")
def fleet(release: str) -> Iterator[Fleet]:
    with Cluster() as cluster, pytest.MonkeyPatch.context() as patch:
        patch.setenv("VLLM_ALLOW_RUNTIME_LORA_UPDATING", "1")
        patch.setenv("STARLING_TEST_UNFENCED", str(cluster.dir / "unfenced"))
        connectors = [
            connector_flags(
                cluster.dir / f"{name}.sock", kv_connector_module_path="unfenced_connector"
            )
            for name in "ab"
        ]
        deployment = Deployment(
            cluster,
            TinyLlama.on_release(release),
            *ENGINE_FLAGS,
            *["--enable-lora", "--max-lora-rank", RANK],
            flags_by_worker=connectors,
            disk=True,
            # The host tier holds the blocks of one set of weights, so earlier ones come from disk.
            node_env={"STARLING_KV_HOST_SIZE": "8MiB", "STARLING_LABEL": "revision=1"},
        )
        yield Fleet(deployment, cluster.dir)


def test_answers_equal_cold_runs_through_thirty_changes(fleet: Fleet) -> None:
    rng = random.Random(SEED)
    verdicts = fleet.run(rng.sample(CHANGES * 5, 30), rng)
    print(f"seed {SEED}: {dict(verdicts)}")

    assert verdicts.keys() <= {"right", "ended by an update"}
    assert not any(row.get("ejection") for row in fleet.gateway.cli_json("workers")["workers"])
    for tier in ["host", "disk"]:
        assert (
            sum(
                each.node.metric("starling_kv_tier_fetched_blocks_total", tier=tier)
                for each in fleet.replicas
            )
            > 0
        )


def test_pause_keeps_a_stream_and_the_tiers(fleet: Fleet) -> None:
    replica = fleet.replicas[0]
    prompt = random_prompt(100, 330)
    params = {**FORCED_OUTPUT, "model": SERVED_NAME, "max_tokens": 200}
    cold = logprobs(replica.engine.complete(prompt, cache_salt=uuid.uuid4().hex, **params))

    stream = fleet.gateway.stream(prompt, replica.node.pin, **params)
    next(stream)
    replica.post("/pause?mode=keep")
    wait_until(lambda: fleet.status(replica)["phase"] == "paused", "the pause")
    replica.post("/resume")
    assert logprobs(stream.finish()) == pytest.approx(cold, abs=TinyLlama.logprob_tolerance)

    fleet.change("sleep", replica, random.Random(0))
    assert fleet.gateway.complete(prompt, replica.node.pin, model=SERVED_NAME).cached_tokens == 320


def test_stream_continues_only_on_the_weights_that_began_it(fleet: Fleet) -> None:
    for replica in fleet.replicas:
        replica.reload(replica.history[0].checkpoint)
        complete(fleet.gateway, QUERIES[0], replica.node.pin)
    params = {**FORCED_OUTPUT, "model": SERVED_NAME, "max_tokens": 400}
    cold = logprobs(replica.engine.complete(PROMPTS[0], cache_salt=uuid.uuid4().hex, **params))
    new = write_retrained(fleet.directory / "new", replica.history[0].checkpoint, seed=0)

    def reload_during(stream_pin: dict[str, str] | None) -> list[float]:
        stream = fleet.gateway.stream(PROMPTS[0], stream_pin, **params)
        next(stream)
        request_id = stream.completion.headers["x-request-id"]
        _, decision = fleet.gateway.cli_json("requests", request_id)["decisions"][-1]
        worker = decision["candidates"][decision["chosen"]]["worker"]
        next(each for each in fleet.replicas if each.node.name in str(worker)).reload(new)
        return logprobs(stream.finish())

    assert reload_during(None) == pytest.approx(cold, abs=TinyLlama.logprob_tolerance)

    [last] = [each for each in fleet.replicas if each.history[-1].checkpoint != new]
    with pytest.raises(HttpError, match="retry"):
        reload_during(last.node.pin)


def test_answers_are_wrong_without_the_fence(fleet: Fleet) -> None:
    """Runs last, because it leaves wrong blocks in the tiers."""
    for replica in fleet.replicas:
        fleet.record_cold_runs(replica)
    (fleet.directory / "unfenced").touch()

    verdicts = fleet.run(["reset", "reload", "reload", "reload"], random.Random(-SEED - 1))
    print(f"without the fence: {dict(verdicts)}")
    assert verdicts["wrong"] > 0
