"""How the SGLang connector learns that requests have ended, with stand-ins for SGLang's modules."""

import importlib
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

CACHE_MODULES = "sglang.srt.mem_cache"


class LinkerWrapper:
    def __init__(self, cache: Any, linker: Any) -> None:
        self.cache = cache
        self.prefetches: dict[Any, Any] = {}

    def release_request(self, handle: Any) -> None:
        pass


@pytest.fixture
def module() -> Iterator[Any]:
    stand_ins = {
        "torch": mock.Mock(),
        f"{CACHE_MODULES}.radix_cache": mock.Mock(),
        f"{CACHE_MODULES}.unified_cache.unified_cache_linker": mock.Mock(
            UnifiedCacheLinkerWrapper=LinkerWrapper
        ),
    }
    with mock.patch.dict(sys.modules, stand_ins):
        yield importlib.import_module("starling.sglang.scheduler")


@pytest.fixture
def scheduler(module: Any) -> Any:
    cache = mock.Mock(**{"token_to_kv_pool_allocator.size": 1024})
    return module.ConnectorScheduler(cache, mock.Mock(), mock.Mock())


def add_request(scheduler: Any, rid: str, sequence: int) -> Any:
    request = mock.Mock(rid=rid, session=None, cache_salt=None)
    request.finished.return_value = False
    params = {"session": "", "serial": 0, "sequence": sequence, "num_tokens": 0}
    request.sampling_params.custom_params = {"starling": params}
    request.origin_input_ids = []
    scheduler.prefetch(request)
    return request


def step(scheduler: Any) -> list[int]:
    """Returns the sequences whose end is reported to the node."""
    finish = scheduler._jobs.finish = mock.Mock()
    scheduler.step()
    return [call.args[0].params.sequence for call in finish.call_args_list]


def test_step_visits_only_the_released_requests(scheduler: Any) -> None:
    running = add_request(scheduler, "a", 1)
    add_request(scheduler, "b", 2)
    for _ in range(2):
        scheduler.release_request(SimpleNamespace(rid="b"))

    assert step(scheduler) == [2]
    running.finished.assert_not_called()


def test_request_that_finishes_without_a_release_ends_too(module: Any, scheduler: Any) -> None:
    add_request(scheduler, "a", 1).finished.return_value = True
    ended = [each for _ in range(module.SWEEP_INTERVAL_STEPS) for each in step(scheduler)]
    assert ended == [1]


def test_reused_id_ends_only_the_earlier_request(scheduler: Any) -> None:
    add_request(scheduler, "a", 1)
    add_request(scheduler, "a", 2)
    assert step(scheduler) == [1]

    scheduler.release_request(SimpleNamespace(rid="a"))
    assert step(scheduler) == [2]
