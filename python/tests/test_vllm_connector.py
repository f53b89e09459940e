"""The connector's saves, timeouts and compatibility checks, which do not need vLLM."""

import copy
import json
import socket
from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from starling.connector.client import MAX_UNSENT_BYTES, Session
from starling.connector.errors import UnsupportedEngineError
from starling.connector.jobs import GRACE_SECONDS, RELEASE_DELAY_SECONDS
from starling.connector.state import EngineState
from starling.vllm import compatibility
from starling.vllm.groups import CacheGroup
from starling.vllm.scheduler import OUTPUT_SAVE_TOKENS, ConnectorScheduler, LoadResults
from starling.vllm.write_back import MAX_SLACK_SECONDS, SchedulingSlack

BLOCK_SIZE = 4
TIMEOUT = 5.0
FULL = CacheGroup("full", BLOCK_SIZE, reach=1 << 40, tables=[0])


class Fixture:
    """A scheduler with one 13-token request. Also stands in for its client and vLLM's cache."""

    def __init__(self, writes_back: bool = False) -> None:
        engine_socket, self.node_socket = socket.socketpair()
        self.node_socket.setblocking(False)
        self.session = Session(engine_socket)

        self.block_pool = self
        self.held: list[int] = []
        self.num_gpu_blocks = 20
        self.hash_block_size = BLOCK_SIZE
        self.free_block_queue = SimpleNamespace(num_free_blocks=19, fake_free_list_tail=None)
        self.now = 0.0

        self.state = EngineState(None, {})
        stand_in: Any = self
        self.scheduler = ConnectorScheduler(
            stand_in,
            self.state,
            stand_in,
            [FULL],
            TIMEOUT - 1,
            writes_back=writes_back,
            clock=lambda: self.now,
        )

        self.request: Any = SimpleNamespace(
            request_id="a",
            lora_request=None,
            kv_transfer_params={
                "starling": {
                    "session": self.session.id,
                    "sequence": 1,
                    "serial": 0,
                    "num_tokens": 12,
                    "num_device_tokens": 0,
                    "prefill_only": False,
                }
            },
            all_token_ids=list(range(13)),
            block_hashes=[],
            num_tokens=13,
            num_prompt_tokens=13,
            num_computed_tokens=0,
            num_in_flight_tokens=0,
        )

    def get_blocks(self, request_id: str) -> Any:
        return SimpleNamespace(
            blocks=[[SimpleNamespace(block_id=n, is_null=False) for n in range(10, 200)]]
        )

    def touch(self, blocks: Iterable[Any]) -> None:
        self.held += [block.block_id for block in blocks]

    def free_blocks(self, blocks: Iterable[Any]) -> None:
        for block in blocks:
            self.held.remove(block.block_id)

    def start_load(self) -> Any:
        """Loads two blocks after one that is cached locally."""
        self.scheduler.add_request(self.request)
        assert self.scheduler.count_loadable_tokens(self.request, BLOCK_SIZE) == 2 * BLOCK_SIZE
        self.scheduler.on_blocks_allocated(self.request, 2 * BLOCK_SIZE)
        self.request.num_computed_tokens = 3 * BLOCK_SIZE
        return json.loads(self.node_socket.recv(4096))

    def admit(self, num_cached_tokens: int) -> None:
        """Schedules the rest of the prompt, in the order in which vLLM calls and updates."""
        self.scheduler.on_blocks_allocated(self.request, 0)
        self.request.num_computed_tokens = num_cached_tokens
        self.scheduler.step({"a": 13 - num_cached_tokens})
        self.request.num_computed_tokens = 13
        self.request.num_in_flight_tokens += 13 - num_cached_tokens

    def complete_step(self, num_tokens: int) -> None:
        self.request.num_in_flight_tokens -= num_tokens
        self.scheduler.step({})

    def decode(self, num_tokens: int) -> None:
        for _ in range(num_tokens):
            self.request.num_tokens += 1
            self.scheduler.step({"a": 1})
            self.request.num_computed_tokens += 1

    def preempt(self) -> None:
        self.request.num_computed_tokens = 0
        self.scheduler.step({})

    def start_save(self, num_written_tokens: int) -> None:
        self.scheduler.add_request(self.request)
        self.admit(0)
        self.complete_step(num_written_tokens)

    def saved_blocks(self) -> list[int]:
        """Returns the blocks that the node was asked to save since the previous call."""
        try:
            messages = map(json.loads, self.node_socket.recv(4096).splitlines())
        except BlockingIOError:
            return []
        saves = (each for each in messages if each["type"] == "save")
        return [block for each in saves for _, _, ids, _ in each["blocks"] for block in ids]

    def step_after(self, seconds: float) -> LoadResults:
        self.now += seconds
        return self.scheduler.step({})


@pytest.fixture
def fixture(request: pytest.FixtureRequest) -> Iterator[Fixture]:
    fixture = Fixture(writes_back=getattr(request, "param", False))
    yield fixture
    fixture.session.close()
    fixture.node_socket.close()


def test_timed_out_load_keeps_its_blocks_until_the_node_disconnects(fixture: Fixture) -> None:
    fixture.start_load()
    fixture.step_after(TIMEOUT)
    assert fixture.step_after(GRACE_SECONDS) == LoadResults({"a"}, {"a"})
    assert fixture.step_after(1000) == LoadResults()
    assert fixture.held == [11, 12]
    assert not fixture.scheduler.needs_step
    fixture.session.close()
    fixture.scheduler.step({})
    assert fixture.held and fixture.scheduler.needs_step
    fixture.step_after(RELEASE_DELAY_SECONDS)
    assert not fixture.held and not fixture.scheduler.needs_step


def test_abandoned_connector_fails_its_loads_and_tracks_no_request(fixture: Fixture) -> None:
    fixture.start_load()
    fixture.scheduler.abandon()
    assert fixture.step_after(0) == LoadResults({"a"}, {"a"})
    assert fixture.held == [11, 12]

    fixture.session.aborted = False
    fixture.scheduler.add_request(fixture.request)
    assert fixture.scheduler.count_loadable_tokens(fixture.request, 0) == 0


def test_messages_of_a_finished_request_keep_the_engine_stepping(fixture: Fixture) -> None:
    fixture.scheduler.add_request(fixture.request)
    fixture.scheduler.finish_request(fixture.request)
    assert fixture.scheduler.needs_step

    fixture.scheduler.step({})
    assert json.loads(fixture.node_socket.recv(4096))["type"] == "finish"
    assert not fixture.scheduler.needs_step


def test_load_leaves_room_to_recompute_the_prompt(fixture: Fixture) -> None:
    fixture.num_gpu_blocks = 6
    fixture.scheduler.add_request(fixture.request)
    assert fixture.scheduler.count_loadable_tokens(fixture.request, 0) == BLOCK_SIZE


def test_load_waits_while_loaded_requests_that_have_not_run_could_fill_the_pool(
    fixture: Fixture,
) -> None:
    fixture.num_gpu_blocks = 12
    load = fixture.start_load()
    fixture.session.replies.append(
        {"type": "done", "job": load["job"], "num_tokens": load["num_tokens"]}
    )
    assert fixture.scheduler.step({}) == LoadResults({"a"})

    other: Any = SimpleNamespace(**{**vars(fixture.request), "request_id": "b"})
    fixture.scheduler.add_request(other)
    assert fixture.scheduler.count_loadable_tokens(other, 0) is None

    fixture.admit(3 * BLOCK_SIZE)
    assert fixture.scheduler.count_loadable_tokens(other, 0) == 3 * BLOCK_SIZE


def test_small_load_does_not_overtake_a_deferred_one(fixture: Fixture) -> None:
    fixture.num_gpu_blocks = 40
    fixture.start_load()

    def add_request(name: str, num_tokens: int) -> Any:
        request: Any = copy.deepcopy(fixture.request)
        request.request_id, request.num_tokens = name, num_tokens + 1
        request.kv_transfer_params["starling"]["num_tokens"] = num_tokens
        fixture.scheduler.add_request(request)
        return request

    large, small = add_request("large", 19 * BLOCK_SIZE), add_request("small", BLOCK_SIZE)
    assert fixture.scheduler.count_loadable_tokens(small, 0) == BLOCK_SIZE
    assert fixture.scheduler.count_loadable_tokens(large, 0) is None
    assert fixture.scheduler.count_loadable_tokens(small, 0) is None


def test_timed_out_save_is_revoked_and_releases_its_blocks(fixture: Fixture) -> None:
    fixture.start_save(13)
    assert fixture.held == fixture.saved_blocks() == [10, 11, 12]
    fixture.step_after(TIMEOUT)
    fixture.step_after(GRACE_SECONDS)
    assert not fixture.held
    assert fixture.node_socket.recv(1) == b""


def test_stalled_engine_reads_the_reply_before_it_times_out_the_node(fixture: Fixture) -> None:
    fixture.start_save(13)
    fixture.step_after(10 * TIMEOUT)

    fixture.session.replies.append({"type": "done", "job": 0, "num_tokens": 12})
    fixture.step_after(GRACE_SECONDS)
    assert fixture.session.is_active
    assert not fixture.held


def test_blocks_of_a_step_in_flight_are_not_saved(fixture: Fixture) -> None:
    fixture.start_save(num_written_tokens=7)
    assert fixture.saved_blocks() == [10]


def test_plain_saves_follow_each_block_of_the_output(fixture: Fixture) -> None:
    fixture.start_save(13)
    fixture.decode(4)
    assert fixture.saved_blocks() == [10, 11, 12, 13]
    fixture.decode(4)
    assert fixture.saved_blocks() == [14]


@pytest.mark.parametrize("fixture", [True], indirect=True)
def test_write_back_saves_the_output_in_batches_until_a_flush(fixture: Fixture) -> None:
    fixture.start_save(13)
    fixture.decode(OUTPUT_SAVE_TOKENS - 1)
    assert fixture.saved_blocks() == [10, 11, 12]
    fixture.decode(1)
    assert fixture.saved_blocks() == list(range(13, 77))

    fixture.decode(4)
    assert fixture.saved_blocks() == []
    fixture.session.replies.append({"type": "flush", "sequence": 1})
    fixture.decode(1)
    assert fixture.saved_blocks() == [77, *range(10, 78)]
    fixture.decode(3)
    assert fixture.saved_blocks() == [78]


def test_prefix_hit_is_saved_only_after_a_step_of_the_request(fixture: Fixture) -> None:
    """The hit may be on blocks that another request writes in the same step."""
    fixture.scheduler.add_request(fixture.request)
    fixture.admit(3 * BLOCK_SIZE)
    # Async scheduling starts the next step before this one completes.
    fixture.scheduler.step({})
    assert fixture.saved_blocks() == []

    fixture.complete_step(1)
    assert fixture.saved_blocks() == [10, 11, 12]


def test_request_aborted_during_its_first_step_saves_nothing(fixture: Fixture) -> None:
    fixture.scheduler.add_request(fixture.request)
    fixture.admit(2 * BLOCK_SIZE)
    fixture.scheduler.finish_request(fixture.request)
    fixture.scheduler.step({})
    assert fixture.saved_blocks() == []


@pytest.mark.parametrize("num_stale_tokens", [0, 1])
def test_prefix_hit_after_preemption_waits_for_another_step(
    fixture: Fixture, num_stale_tokens: int
) -> None:
    fixture.start_save(num_written_tokens=BLOCK_SIZE)
    assert fixture.saved_blocks() == [10]
    fixture.request.num_in_flight_tokens = num_stale_tokens
    fixture.preempt()

    fixture.admit(3 * BLOCK_SIZE)
    # The step that was in flight at the preemption does not count.
    fixture.complete_step(num_stale_tokens)
    assert fixture.saved_blocks() == []

    fixture.complete_step(1)
    assert fixture.saved_blocks() == [11, 12]


def test_prefix_hit_after_a_failed_load_waits_for_a_step(fixture: Fixture) -> None:
    job = fixture.start_load()["job"]
    fixture.session.replies.append({"type": "done", "job": job, "num_tokens": 0})
    fixture.scheduler.step({})

    fixture.admit(2 * BLOCK_SIZE)
    assert fixture.saved_blocks() == []

    fixture.complete_step(5)
    assert fixture.saved_blocks() == [10, 11, 12]


def test_blocks_allocated_for_a_load_that_vllm_defers_are_not_saved(fixture: Fixture) -> None:
    fixture.scheduler.add_request(fixture.request)
    fixture.scheduler.step({})
    fixture.request.num_computed_tokens = 3 * BLOCK_SIZE
    fixture.scheduler.step({})
    assert fixture.saved_blocks() == []


def test_request_aborted_during_a_load_saves_nothing(fixture: Fixture) -> None:
    fixture.start_load()
    fixture.scheduler.step({})
    fixture.scheduler.finish_request(fixture.request)
    fixture.scheduler.step({})
    assert json.loads(fixture.node_socket.recv(4096))["type"] == "finish"


def test_failed_load_is_retried_once_with_the_prefix_that_the_node_offers(fixture: Fixture) -> None:
    job = fixture.start_load()["job"]
    fixture.session.replies.append({"type": "done", "job": job, "num_tokens": 2 * BLOCK_SIZE})
    assert fixture.step_after(TIMEOUT) == LoadResults({"a"}, {"a"})
    assert not fixture.held
    assert fixture.scheduler.count_loadable_tokens(fixture.request, 0) == 2 * BLOCK_SIZE

    fixture.scheduler.on_blocks_allocated(fixture.request, 2 * BLOCK_SIZE)
    fixture.session.replies.append({"type": "done", "job": job + 1, "num_tokens": BLOCK_SIZE})
    assert fixture.step_after(0) == LoadResults({"a"}, {"a"})
    assert fixture.scheduler.count_loadable_tokens(fixture.request, 0) == 0


@pytest.mark.parametrize(
    "params",
    [None, {"starling": 1}, {"starling": {"session": "0", "sequence": 1, "num_tokens": 12}}],
)
def test_requests_of_other_clients_are_ignored(fixture: Fixture, params: object) -> None:
    fixture.request.kv_transfer_params = params
    fixture.scheduler.add_request(fixture.request)
    assert fixture.scheduler.count_loadable_tokens(fixture.request, 0) == 0


def test_node_that_stops_reading_does_not_block_the_engine(fixture: Fixture) -> None:
    for _ in range(3):
        fixture.session.send({"padding": "x" * MAX_UNSENT_BYTES})
    assert fixture.session.aborted


@pytest.fixture
def config() -> Any:
    return SimpleNamespace(
        kv_transfer_config=SimpleNamespace(kv_role="kv_both", kv_load_failure_policy="recompute"),
        parallel_config=SimpleNamespace(
            decode_context_parallel_size=1, prefill_context_parallel_size=1
        ),
        weight_transfer_config=None,
        scheduler_config=SimpleNamespace(policy="fcfs", enable_chunked_prefill=True),
        cache_config=SimpleNamespace(enable_prefix_caching=False),
    )


def test_model_that_may_not_be_causal_is_refused(config: Any) -> None:
    config.scheduler_config.enable_chunked_prefill = False
    with pytest.raises(UnsupportedEngineError, match="not causal"):
        compatibility.check_config(config)


def test_priority_scheduling_is_refused(config: Any) -> None:
    compatibility.check_config(config)

    config.scheduler_config.policy = "priority"
    with pytest.raises(UnsupportedEngineError, match="remove --scheduling-policy"):
        compatibility.check_config(config)


def test_request_from_before_an_update_neither_loads_nor_saves(fixture: Fixture) -> None:
    fixture.state.begin_update()
    fixture.state.finish_update(None)

    fixture.scheduler.add_request(fixture.request)
    assert fixture.scheduler.count_loadable_tokens(fixture.request, 0) == 0
    fixture.start_save(13)
    assert fixture.saved_blocks() == []


@pytest.mark.parametrize(("num_loaded", "early"), [(12, {"a"}), (8, set())])
def test_only_a_complete_load_is_reported_with_the_running_step(
    fixture: Fixture, num_loaded: int, early: set[str]
) -> None:
    job = fixture.start_load()["job"]
    fixture.session.replies.append({"type": "done", "job": job, "num_tokens": num_loaded})

    assert fixture.scheduler.on_step_output() == early
    assert fixture.scheduler.step({}) == LoadResults({"a"} - early, {"a"} - early)
    assert not fixture.held


def test_scheduler_blocks_for_at_most_half_of_its_shortest_step() -> None:
    slack = SchedulingSlack()
    slack.record_output(1)
    assert slack.find_deadline() < 1

    slack.record_output(60)
    assert slack.find_deadline() == 60 + MAX_SLACK_SECONDS

    slack.record_output(60.02)
    slack.record_output(61)
    assert slack.find_deadline() == pytest.approx(61.01)
