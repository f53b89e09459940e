"""Compares vLLM's scheduler alone and with the connector, with a cache and a batch of real size.

No page is read or written, and a stand-in for the node completes each job within a step, so a run
is deterministic. CPU time is not, so it is only printed. The test bounds the executed Python lines,
on which the scheduler's time depends.
"""

import contextlib
import gc
import itertools
import json
import multiprocessing
import random
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any

from vllm import SamplingParams
from vllm.v1.request import Request

from .engine import EngineFactory, write_checkpoint
from .settings import EngineSettings, Kind, Layer, Model

MAX_WORK_RATIO = 1.15
NUM_REQUESTS = 1024
NUM_PROMPT_TOKENS = 1000
NUM_OUTPUT_TOKENS = 256
NUM_MEASURED_STEPS = 150
# Tracing is slow, and steps are alike.
NUM_TRACED_STEPS = 10
REPLY_TIMEOUT_S = 60


@dataclass(frozen=True)
class Case:
    name: str
    block_sizes: dict[Kind, int]
    # The share of requests that repeat one of the prompts of a set, which the cache could hold.
    repeat_rate: float
    num_pages: int = 500_000

    @property
    def model(self) -> Model:
        return Model(
            layers=tuple(Layer(at, *each) for at, each in enumerate(self.block_sizes.items())),
            max_pipeline_stages=1,
            num_kv_heads=1,
            window=128,
            state_type="MAMBA2",
            is_state_dim_first=False,
            has_prefill_checkpoints=False,
            kernel_blocks_per_block=1,
            num_draft_tokens=0,
            tensor_parallel_size=None,
            page_elements=2 * self.block_sizes["full"],
        )

    @property
    def num_cached_prompts(self) -> int:
        return self.num_pages * self.block_sizes["full"] // NUM_PROMPT_TOKENS

    @property
    def settings(self) -> EngineSettings:
        return EngineSettings(
            tensor_parallel_size=1,
            pipeline_parallel_size=1,
            async_scheduling=True,
            max_num_batched_tokens=16_384,
            long_prefill_token_threshold=0,
            max_num_seqs=NUM_REQUESTS,
            prefix_cache_retention_interval=0,
            prefix_match_unit=None,
            max_model_len=2048,
            pool_size=0,
            max_job_delay=0,
            num_blocks=self.num_pages,
        )


CASES = [
    Case("dense, unique prompts", {"full": 16}, 0),
    Case("dense, repeated prompts", {"full": 16}, 0.5),
    Case("sliding window, repeated prompts", {"full": 16, "window": 16}, 0.5),
    # vLLM enlarges a block until it has the size of a state. These pages hold as many tokens.
    Case("recurrent, repeated prompts", {"full": 512, "recurrent": 512}, 0.5, num_pages=16_000),
]


class StandInNode:
    """Has nothing to load, and counts the blocks that a write-back no longer finds."""

    def __init__(self, path: Path, block_size: int) -> None:
        self.counts: Counter[str] = Counter()
        self._block_size = block_size
        self._listener = socket.create_server(str(path), family=socket.AF_UNIX)
        self._buffer = b""

    def accept(self, connector: Any) -> None:
        self._socket, _ = self._listener.accept()
        socket.recv_fds(self._socket, 1, 1)
        with self._socket.makefile("rb") as lines:
            hello = json.loads(lines.readline())
        assert hello["engine"]["cache"]["writes_back"], hello["engine"]
        self.session = connector._client.session

    def complete_jobs(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while data := self._socket.recv(1 << 20, socket.MSG_DONTWAIT):
                self._buffer += data
        *lines, self._buffer = self._buffer.split(b"\n")

        jobs = [message for message in map(json.loads, lines) if "job" in message]
        for job in jobs:
            if job.get("save") == "write_back":
                self.counts["write-backs"] += 1
                num_saved = sum(count for *_, count in job["blocks"])
                self.counts["lost blocks"] += job["num_tokens"] // self._block_size - num_saved

        expected = len(self.session.replies) + len(jobs)
        replies = ({"type": "done", "job": job["job"], "num_tokens": 0} for job in jobs)
        self._socket.sendall("".join(json.dumps(each) + "\n" for each in replies).encode())
        deadline = time.monotonic() + REPLY_TIMEOUT_S
        while len(self.session.replies) < expected:
            assert time.monotonic() < deadline, "the connector does not read its replies"
            time.sleep(0)


class CountingRunner:
    """Samples without a model, and counts the prompt tokens that the device had."""

    def __init__(self) -> None:
        self.num_hit_tokens = 0
        self._num_prefill_tokens: dict[str, int] = {}

    def add_rank(self, *_: Any) -> None:
        pass

    def execute(self, step: Any) -> dict[str, list[int]]:
        assert not step.preempted_req_ids
        remaining = self._num_prefill_tokens
        for new in step.scheduled_new_reqs:
            self.num_hit_tokens += new.num_computed_tokens
            remaining[new.req_id] = NUM_PROMPT_TOKENS - new.num_computed_tokens
        for name in list(remaining):
            remaining[name] -= step.num_scheduled_tokens.get(name, 0)
            if remaining[name] <= 0:
                del remaining[name]
        return {name: [] if name in remaining else [0] for name in step.num_scheduled_tokens}


class MeasuredEngine:
    """Serves a closed loop of requests, and measures the three methods of vLLM's scheduler."""

    def __init__(self, case: Case, factory: EngineFactory, socket_path: Path | None) -> None:
        self.runner = CountingRunner()
        self.node = socket_path and StandInNode(socket_path, case.block_sizes["full"])
        self.seconds = 0.0
        self.num_lines = 0
        self.is_traced = False
        self.num_started = 0
        self._case = case
        self._rng = random.Random(0)

        before_step = self.node.complete_jobs if self.node else lambda: None
        self._core = factory.start(case.settings, socket_path, self.runner, before_step)
        scheduler = self._core.scheduler
        if self.node:
            self.node.accept(scheduler.connector)
        for name in ("add_request", "schedule", "update_from_output"):
            setattr(scheduler, name, self._measure(getattr(scheduler, name)))

    def step(self, num_requests: int, output_tokens: range) -> None:
        """Starts at most 16 requests, which fit into the step, until `num_requests` are running."""
        for _ in range(min(num_requests - len(self._core.scheduler.requests), 16)):
            self._core.add_request(self._create_request(self._rng.choice(output_tokens)))
        self._core.post_step(self._core.step_fn()[1])

    def _create_request(self, max_tokens: int) -> Request:
        self.num_started += 1
        number = -self.num_started
        if self._rng.random() < self._case.repeat_rate:
            number = self._rng.randrange(self._case.num_cached_prompts // 4)
        # A block's hash covers all earlier tokens, so prompts need to differ only at their start.
        prompt = list(number.to_bytes(4, "little", signed=True).ljust(NUM_PROMPT_TOKENS))

        extra_args = None
        if self.node:
            params = {"session": self.node.session.id, "sequence": self.num_started, "serial": 0}
            params |= {"num_tokens": 0, "num_device_tokens": 0, "prefill_only": False}
            extra_args = {"kv_transfer_params": {"starling": params}}
        sampling = SamplingParams(max_tokens=max_tokens, extra_args=extra_args)
        hasher = self._core.request_block_hasher
        return Request(str(self.num_started), prompt, sampling, None, block_hasher=hasher)

    def _measure(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*arguments: Any) -> Any:
            sys.settrace(self._count_line if self.is_traced else None)
            start = time.thread_time()
            result = method(*arguments)
            self.seconds += time.thread_time() - start
            sys.settrace(None)
            return result

        return wrapper

    def _count_line(self, frame: FrameType, event: str, argument: Any) -> Any:
        self.num_lines += event == "line"
        return self._count_line


def check_scale(num_jobs: int) -> bool:
    """vLLM caches a model's settings, so each case has a process."""
    with multiprocessing.get_context("fork").Pool(num_jobs, maxtasksperchild=1) as pool:
        return all(pool.map(_check_case, CASES, chunksize=1))


def _check_case(case: Case) -> bool:
    with tempfile.TemporaryDirectory() as directory:
        write_checkpoint(case.model, Path(directory, "model"))
        factory = EngineFactory(case.model, Path(directory, "model"))
        alone = MeasuredEngine(case, factory, None)
        connected = MeasuredEngine(case, factory, Path(directory, "node.sock"))
    # As vLLM does once it has started.
    gc.freeze()

    def run(num_steps: int, output_tokens: range) -> None:
        # In turns, so that both engines meet the same load on the machine.
        for _, engine in itertools.product(range(num_steps), [alone, connected]):
            engine.step(NUM_REQUESTS, output_tokens)

    # Short outputs turn the cache over quickly. Uneven ones then spread the ends of the requests.
    while alone.num_started < case.num_cached_prompts * (1 + case.repeat_rate):
        run(1, range(1, 4))
    run(NUM_REQUESTS // 12, range(1, 2 * NUM_OUTPUT_TOKENS))

    usual = range(NUM_OUTPUT_TOKENS * 3 // 4, NUM_OUTPUT_TOKENS * 5 // 4)
    alone.seconds = 0
    # The other thread reads the node's replies, and holds the interpreter's lock meanwhile.
    connected.seconds = time.thread_time() - time.process_time()
    run(NUM_MEASURED_STEPS, usual)
    connected.seconds += time.process_time() - time.thread_time()
    step_ms = [1e3 * each.seconds / NUM_MEASURED_STEPS for each in (alone, connected)]

    alone.is_traced = connected.is_traced = True
    run(NUM_TRACED_STEPS, usual)
    return _report(case, alone, connected, step_ms)


def _report(
    case: Case, alone: MeasuredEngine, connected: MeasuredEngine, step_ms: list[float]
) -> bool:
    work = connected.num_lines / alone.num_lines
    hits = [each.runner.num_hit_tokens for each in (alone, connected)]
    counts = connected.node.counts
    print(
        f"{case.name}: {step_ms[0]:.2f} ms per step alone, {step_ms[1] / step_ms[0]:.3f} x that",
        f"and {work:.3f} x the lines with the connector; {hits[0]} and {hits[1]} tokens hit;",
        f"{counts['write-backs']} write-backs",
        flush=True,
    )

    checks = {
        "the connector adds too much work": work <= MAX_WORK_RATIO,
        "the connector delays requests": connected.num_started >= alone.num_started,
        "the device has fewer hits": hits[1] >= hits[0],
        "the case has no hits": bool(hits[0]) == bool(case.repeat_rate),
        "the cache has not turned over": counts["write-backs"] > NUM_REQUESTS,
        f"{counts['lost blocks']} blocks were evicted unsaved": not counts["lost blocks"],
    }
    for failure in (name for name, holds in checks.items() if not holds):
        print(f"FAILED {case.name}: {failure}", flush=True)
    return all(checks.values())
