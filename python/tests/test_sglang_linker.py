"""The SGLang connector's jobs, fence and segments, which do not need SGLang."""

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from starling.connector.client import Session
from starling.connector.errors import UnsupportedEngineError
from starling.connector.jobs import GRACE_SECONDS, RELEASE_DELAY_SECONDS
from starling.connector.state import EngineState
from starling.connector.weights import WeightLoader
from starling.sglang.fence import WeightFence
from starling.sglang.jobs import Job, JobTracker, RequestParams, Sequence
from starling.sglang.layout import RankExport, describe_cache, list_buffers

TIMEOUT = 5.0


def instance_of(class_name: str, **fields: object) -> Any:
    return type(class_name, (SimpleNamespace,), {})(**fields)


class Engine:
    """The first rank's jobs and fence. Also stands in for their client."""

    def __init__(self) -> None:
        engine_socket, self.node_socket = socket.socketpair()
        self.session = Session(engine_socket)
        self.now = 0.0
        self.events: list[str] = []

        self.state = EngineState(None, None)
        self.jobs = JobTracker(self, self.state, 16, TIMEOUT - 1, lambda: self.now)
        self.fence = WeightFence(self.state, WeightLoader(None), self._announce, True)

    def submit(self, kind: Any, session: str = "", has_adapter: bool = False) -> Job:
        params = RequestParams(session or self.session.id, serial=0, sequence=7, num_tokens=48)
        job = Job(kind, Sequence(params, has_adapter), first_page=1, page_ids=[9, 4])
        self.jobs.submit(job, step=1)
        return job

    def advance(self, *intervals: float) -> None:
        for seconds in intervals:
            self.now += seconds
            self.jobs.poll()

    def control(self, name: str, **fields: object) -> None:
        self.fence.dispatch(self._handle, instance_of(f"{name}ReqInput", **fields))

    def _handle(self, request: object) -> object:
        self.events.append("handled")
        return SimpleNamespace(success=True)

    def _announce(self) -> None:
        self.events.append("updating" if self.state.report["model"]["is_updating"] else "serving")


@pytest.fixture
def engine() -> Iterator[Engine]:
    engine = Engine()
    yield engine
    engine.session.close()
    engine.node_socket.close()


@pytest.mark.parametrize("num_tokens", [0, 32, 48])
def test_load_succeeds_only_with_all_its_tokens(engine: Engine, num_tokens: int) -> None:
    job = engine.submit("load")
    message = json.loads(engine.node_socket.recv(4096))
    assert message["blocks"] == [[0, 1, [9]], [0, 2, [4]]]

    engine.session.replies.append({"type": "done", "job": message["job"], "num_tokens": num_tokens})
    engine.advance(0)
    assert job.result.result(0) is (num_tokens == 48)


def test_frozen_node_keeps_the_pages_of_a_load_until_it_disconnects(engine: Engine) -> None:
    save = engine.submit("save")
    load = engine.submit("load")
    engine.advance(TIMEOUT, GRACE_SECONDS, 1000)
    assert engine.session.aborted and save.result.done() and not load.result.done()

    engine.session.close()
    engine.advance(0, RELEASE_DELAY_SECONDS)
    assert load.result.result(0) is False


def test_job_with_a_forged_session_fails(engine: Engine) -> None:
    assert engine.submit("load", session="guess").result.result(0) is False


@pytest.mark.parametrize(
    "name", ["UpdateWeightsFromIPC", "ResumeMemoryOccupation", "CheckWeights", "NewWeightSwap"]
)
def test_update_is_announced_first_and_ends_older_jobs(engine: Engine, name: str) -> None:
    engine.control(name, tags=None, action="reset_tensors")
    assert engine.events == ["updating", "handled", "serving"]
    assert engine.submit("save").result.result(0) is False


@pytest.mark.parametrize("name", ["FlushCache", "ResumeMemoryOccupation", "GetWeightsByName"])
def test_request_that_keeps_the_weights_keeps_the_jobs(engine: Engine, name: str) -> None:
    engine.control(name, tags=["kv_cache"])
    assert not engine.submit("save").result.done()


def test_weights_are_incomplete_until_a_transfer_ends(engine: Engine) -> None:
    engine.control("BeginWeightUpdate")
    engine.control("UpdateWeightsFromTensor", weight_version="step-1")
    assert "serving" not in engine.events

    engine.control("EndWeightUpdate")
    assert engine.events[-1] == "serving"
    assert engine.state.report["model"]["version"] == "step-1"


def test_adapter_load_ends_only_the_jobs_of_adapters(engine: Engine, tmp_path: Path) -> None:
    engine.control("LoadLoRAAdapter", lora_name="a", lora_path=str(tmp_path))
    assert engine.submit("save", has_adapter=True).result.done()
    assert not engine.submit("save").result.done()


@pytest.mark.parametrize("is_replicated", [False, True])
def test_only_replicated_pages_move_between_parallel_sizes(is_replicated: bool) -> None:
    rank = RankExport(10, [(0, 64), (640, 64)], is_replicated, [])
    one, two = (describe_cache([rank] * size, 16, {}) for size in (1, 2))

    owners = [segment["ranks"] for segment in two["groups"][0]["segments"]]
    assert owners == ([[0, 1]] if is_replicated else [[0], [1]]) * 2
    assert (one["format"] == two["format"]) is is_replicated


@pytest.mark.parametrize(
    ("pool", "reason"),
    [
        (instance_of("DSATokenToKVPool"), "DSATokenToKVPool"),
        (instance_of("MHATokenToKVPool", is_quantized_kv_cache=True), "scales"),
        (
            instance_of("MLATokenToKVPool", kv_scale_buffer=None, kv_buffer=[], page_size=1),
            "--page-size",
        ),
    ],
)
def test_other_pools_are_refused_with_the_reason(pool: object, reason: str) -> None:
    with pytest.raises(UnsupportedEngineError, match=reason):
        list_buffers(pool)


def test_failed_update_is_reported_until_a_version_is_declared(engine: Engine) -> None:
    request = instance_of("UpdateWeightsFromTensorReqInput")
    engine.fence.dispatch(lambda _: SimpleNamespace(success=False), request)
    assert engine.state.report["model"]["has_failed"]

    engine.state.declare_version("step-1")
    assert not engine.state.report["model"]["has_failed"]
