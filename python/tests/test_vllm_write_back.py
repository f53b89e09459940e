"""When idle sequences are written back, and which admissions wait, on a stand-in for the pool."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any
from unittest import mock

from starling.connector.jobs import MAX_JOBS
from starling.connector.state import EngineState
from starling.vllm.groups import BlockRun, CacheGroup
from starling.vllm.job_table import Job, JobTable, NodeSequence
from starling.vllm.steps import StepLog
from starling.vllm.write_back import WriteBackCache

BLOCK_SIZE = 4


@dataclass(eq=False, repr=False)
class Page:
    block_id: int
    ref_cnt: int = 0
    block_hash: object = None
    prev_free_block: Any = None
    next_free_block: Any = None


class FreeQueue:
    def __init__(self) -> None:
        self.num_free_blocks = 0
        self.fake_free_list_tail = Page(-1, prev_free_block=Page(-1))
        self._cached_head: Page | None = None

    def append_n(self, pages: Iterable[Page]) -> None:
        self._insert(pages, self.fake_free_list_tail)

    def insert_before_cached(self, pages: Iterable[Page]) -> None:
        self._insert(pages, self._cached_head or self.fake_free_list_tail)

    def _insert(self, pages: Iterable[Page], target: Page) -> None:
        for page in pages:
            page.prev_free_block, page.next_free_block = target.prev_free_block, target
            page.prev_free_block.next_free_block = target.prev_free_block = page
            self.num_free_blocks += 1


class Device:
    """Each of its free pages belongs to an idle sequence. Running requests have all others."""

    def __init__(self, num_pages: int, num_idle: int) -> None:
        self.session = mock.Mock(is_active=True, replies=[])
        self.jobs = JobTable(EngineState(None, {}), 5.0, lambda: 0.0, self._release)
        queue = FreeQueue()
        pool: Any = SimpleNamespace(
            num_gpu_blocks=num_pages,
            hash_block_size=BLOCK_SIZE,
            free_block_queue=queue,
            get_num_free_blocks=lambda: queue.num_free_blocks,
        )
        group = CacheGroup("full", BLOCK_SIZE, reach=1 << 40, tables=[0])
        self.cache = WriteBackCache(pool, [group], self.jobs, StepLog(), lambda: 0.0)

        for key in range(num_idle):
            page: Any = Page(key, block_hash=object())
            request: Any = SimpleNamespace(num_prompt_tokens=BLOCK_SIZE, block_hashes=[key])
            sequence = NodeSequence(self.session, key, 0, None)
            self.cache.add(sequence, request, BlockRun(0, 0, [[page]]))
            queue.append_n([page])

    def _release(self, job: Job) -> None:
        assert job.queue_place is not None
        self.cache.release(job, job.queue_place)

    def can_admit(self, num_pages: int) -> bool:
        request: Any = SimpleNamespace(num_tokens=num_pages * BLOCK_SIZE)
        return self.cache.can_admit(request, 0, num_pages)

    def step(self) -> None:
        for job_id in list(self.jobs.pending):
            self.jobs.complete(job_id)
        self.cache.step(0, 0)

    def list_sequences(self, kind: str) -> list[int]:
        messages = (call.args[0] for call in self.session.send.call_args_list)
        return [each["sequence"] for each in messages if each["type"] == kind]


def test_admission_waits_while_it_could_evict_a_dirty_page() -> None:
    device = Device(num_pages=64, num_idle=40)
    assert not device.can_admit(10)

    device.step()
    assert device.can_admit(10)


def test_admission_to_a_full_pool_is_left_to_vllm() -> None:
    """A deferral would make vLLM look up the prefix of every waiting request in each step."""
    device = Device(num_pages=64, num_idle=5)
    assert device.can_admit(10)
    assert device.jobs.num_evicting_pages == 5


def test_sleep_saves_more_sequences_than_there_are_jobs() -> None:
    count = 2 * MAX_JOBS + 1
    device = Device(num_pages=count, num_idle=count)

    device.cache.write_back_all()
    while device.jobs.pending:
        device.step()
    assert device.list_sequences("save") == list(range(count))


def test_long_prompt_evicts_more_sequences_than_there_are_jobs_without_a_loss() -> None:
    device = Device(num_pages=4 * MAX_JOBS, num_idle=4 * MAX_JOBS)

    while not device.can_admit(2 * MAX_JOBS):
        device.step()
    assert len(device.list_sequences("save")) >= 2 * MAX_JOBS
    assert device.list_sequences("finish") == []
