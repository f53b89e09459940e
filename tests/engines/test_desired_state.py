"""Two real engines load adapters on demand and update their weights, under traffic.

`Traffic` fails a test if a request fails, or if a response differs from a cold run on a third
engine. The tests share the engines, and accept whatever weights an earlier test has left.
"""

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness import ROOT, SERVED_NAME, Cluster, HttpError, wait_until
from harness.client import API_KEY
from harness.desired_state import NUM_SLOTS, PROMPTS, Fleet, Traffic
from harness.process import START_TIMEOUT_S
from harness.tiny_models import BASE_CONFIG, WideLlama
from harness.weights import RANK

ADAPTER = "law"
MODELS = [SERVED_NAME, ADAPTER]


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("vllm-connector", marks=pytest.mark.vllm),
        pytest.param("sglang-connector", marks=pytest.mark.sglang),
        pytest.param("vllm-plain", marks=[pytest.mark.vllm, pytest.mark.full]),
        pytest.param("sglang-plain", marks=[pytest.mark.sglang, pytest.mark.full]),
    ],
)
def shared_fleet(request: pytest.FixtureRequest) -> Iterator[Fleet]:
    kind, variant = request.param.split("-")
    with Cluster() as cluster:
        fleet = Fleet(cluster, kind, has_connector=variant == "connector")
        fleet.add_adapter(ADAPTER)
        yield fleet


@pytest.fixture
def fleet(shared_fleet: Fleet) -> Iterator[Fleet]:
    shared_fleet.wait_serving()
    yield shared_fleet

    # A test that fails midway must not leave an update running.
    update = shared_fleet.admin("weights/status")["update"]
    if update and update["stage"] not in ("complete", "failed"):
        shared_fleet.admin("weights/abort")
        shared_fleet.wait_settled()


def run_python(fleet: Fleet, *arguments: object) -> str:
    """Runs the engines' interpreter, which has PyTorch, and returns its output."""
    engine = fleet.workers[0].engine
    result = subprocess.run(
        [engine.command[0], *map(str, arguments)],
        env={**os.environ, **engine.env, "STARLING_API_KEY": API_KEY, "HF_HUB_OFFLINE": "1"},
        stdout=subprocess.PIPE,
        text=True,
        timeout=START_TIMEOUT_S,
    )
    assert result.returncode == 0, result.stdout
    return result.stdout.strip()


def truncate(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def list_models(fleet: Fleet) -> dict[str, str | None]:
    return {model["id"]: model.get("parent") for model in fleet.gateway.get("/v1/models")["data"]}


@contextmanager
def rejected(reason: str) -> Iterator[None]:
    with pytest.raises(HttpError, match=f"(?is)^HTTP 400: .*({reason})") as error:
        yield
    print(error.value)


def assert_no_ejection(fleet: Fleet) -> None:
    rows = fleet.gateway.cli_json("workers")["workers"]
    assert [row.get("ejection") for row in rows] == [None, None]


def write_bad_adapter(fleet: Fleet, fault: str) -> Path:
    if fault == "rank":
        return fleet.write_adapter(rank=4 * RANK)

    if fault == "hidden_size":
        other_model = fleet.cluster.dir / "other-model"
        other_model.mkdir()
        (other_model / "config.json").write_text(json.dumps(BASE_CONFIG | {"hidden_size": 192}))
        return fleet.write_adapter(base=other_model)

    adapter = fleet.write_adapter()
    truncate(adapter / "adapter_model.safetensors")
    return adapter


@pytest.mark.parametrize("fault", ["truncated", "hidden_size", "rank"])
def test_bad_adapter_is_rejected_and_harms_nothing(fleet: Fleet, fault: str) -> None:
    reasons = {"truncated": "incomplete", "hidden_size": "does not fit", "rank": "rank"}
    source = write_bad_adapter(fleet, fault)

    with Traffic(fleet, MODELS).running() as traffic:
        for name in ["bad", ADAPTER]:
            with rejected(reasons[fault]):
                fleet.admin("adapters/add", name=name, source=str(source))
        traffic.complete_on_every_worker()

    assert "bad" not in list_models(fleet)
    assert_no_ejection(fleet)


@pytest.mark.parametrize("mode", ["rolling", "all_at_once"])
def test_update_under_load_fails_no_request_and_mixes_no_versions(fleet: Fleet, mode: str) -> None:
    # The fleet has more adapters than slots, so that loads overlap the update.
    adapters = [f"{mode}-{index}" for index in range(2 * NUM_SLOTS)]
    for name in adapters:
        fleet.add_adapter(name)
    previous = fleet.version

    with Traffic(fleet, [*MODELS, *adapters]).running() as traffic:
        for worker, model in zip(fleet.workers, MODELS, strict=True):
            traffic.start_long_stream(model, worker.node.pin)
        fleet.update_weights(all_at_once=mode == "all_at_once")

        assert fleet.worker_versions() == [fleet.version] * 2
        traffic.complete_on_every_worker()

    assert {response.version for response in traffic.responses} == {previous, fleet.version}
    assert_no_ejection(fleet)


def test_bad_checkpoint_leaves_the_previous_weights_serving(fleet: Fleet) -> None:
    truncated = fleet.write_checkpoint()
    truncate(truncated / "model.safetensors")
    reshaped = fleet.write_checkpoint()
    shutil.copy(Path(WideLlama.checkpoint()) / "model.safetensors", reshaped)
    reasons = {
        fleet.cluster.dir / "absent": "absent",
        truncated: "incomplete",
        reshaped: "misshapen",
    }

    with Traffic(fleet, MODELS).running() as traffic:
        for checkpoint, reason in reasons.items():
            with rejected(reason):
                fleet.admin("weights/update", checkpoint=str(checkpoint))
            traffic.complete_on_every_worker()

    assert fleet.worker_versions() == [fleet.version] * 2
    assert_no_ejection(fleet)


def test_twelve_adapters_outlive_a_replacement_and_a_killed_engine(fleet: Fleet) -> None:
    names = [f"tenant-{index}" for index in range(12)]
    for name in names:
        fleet.add_adapter(name)
    assert dict.fromkeys(names, SERVED_NAME).items() <= list_models(fleet).items()

    with Traffic(fleet, [SERVED_NAME, *names]).running() as traffic:
        traffic.start_long_stream(names[0])
        fleet.add_adapter(names[0])
        traffic.complete(names[0], PROMPTS[0])

        request_id = traffic.start_long_stream(names[1])
        victim = fleet.find_worker(request_id)
        victim.engine.kill()
        wait_until(lambda: fleet.find_worker(request_id) is not victim, "the stream to fail over")

    [survivor] = [worker for worker in fleet.workers if worker is not victim]
    loaded = [each["id"] for each in survivor.engine.get("/v1/models")["data"] if "@" in each["id"]]
    assert 0 < len(loaded) <= NUM_SLOTS


def test_restarted_engine_catches_up_before_it_serves(shared_fleet: Fleet) -> None:
    fleet = shared_fleet
    # Taking the engine that the previous test has killed saves a start.
    victim = min(fleet.workers, key=lambda worker: worker.engine.is_running())
    victim.engine.kill()
    wait_until(lambda: fleet.gateway.count_routable_workers() == 1, "the worker to be down")
    fleet.update_weights()
    traffic = Traffic(fleet, MODELS)

    def is_serving() -> bool:
        assert victim.engine.is_running()
        try:
            traffic.complete(SERVED_NAME, PROMPTS[0], victim.node.pin)
        except HttpError:
            return False
        return True

    victim.engine.restart(wait=False)
    wait_until(lambda: is_serving() or victim.engine.is_ready(), "the engine", START_TIMEOUT_S)
    with traffic.running():
        wait_until(is_serving, "the worker to catch up")
        traffic.complete_on_every_worker()

    assert fleet.worker_versions() == [fleet.version] * 2


def test_example_trains_on_samples_that_match_their_version(fleet: Fleet) -> None:
    directory = fleet.cluster.dir / "training"
    nodes = [worker.node for worker in fleet.workers]
    generated = [node.metric(node.generated_metric) for node in nodes]

    command = [ROOT / "examples/policy_gradient.py", "train", fleet.base, directory]
    output = run_python(fleet, *command, "--url", fleet.gateway.url, "--model", SERVED_NAME)
    print(output)
    fleet.wait_complete(directory / "step-5")

    assert "all 96 samples match only the version that they name" in output
    assert fleet.worker_versions() == [fleet.version] * 2
    for node, before in zip(nodes, generated, strict=True):
        assert node.metric(node.generated_metric) > before
