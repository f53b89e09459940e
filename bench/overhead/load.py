"""Drives one side of a row, and records what its clients and its processes see."""

import asyncio
import itertools
import random
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from harness import MachineTicks, parse_metrics
from overhead import traffic
from overhead.connection import Request, RequestError, Response, connect
from overhead.hardware import PAGE_TOKENS
from overhead.rows import Row
from overhead.sides import CpuSeconds, Side

PREPARING_CLIENTS = 8
# For each phase other than the measurement.
TIMEOUT_SECONDS = 300
# More than the killed engine can have left in the buffers on the way to a client.
RESUMED_TOKENS = 20


class Sample(NamedTuple):
    """One finished request."""

    ended_at: float
    ttft_seconds: float


class Snapshot(NamedTuple):
    at: float
    cpu: CpuSeconds
    machine: MachineTicks


@dataclass
class Run:
    before: Snapshot
    after: Snapshot
    # These include the warm-up.
    samples: list[Sample]
    # When each unit of throughput was done: a request, or a token of a resumed stream.
    progress: list[float]
    device_hit_rate: float | None


async def send_all(side: Side, requests: Iterator[Request]) -> None:
    """Sends requests that only prepare the cache."""

    async def run_client() -> None:
        async with connect(side.port) as connection:
            for request in requests:
                await connection.send(request)

    with side.fast_forward():
        async with asyncio.timeout(TIMEOUT_SECONDS), asyncio.TaskGroup() as group:
            for _ in range(PREPARING_CLIENTS):
                group.create_task(run_client())


async def prepare(row: Row, side: Side, words: traffic.Words) -> None:
    """Fills the cache, so that each new page evicts one, as on a server in production."""
    if not row.resumed:
        await send_all(side, traffic.fillers(row.hardware.num_pages * PAGE_TOKENS))
    await send_all(side, row.traffic.primers(words))


async def wait_until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while not condition():
            await asyncio.sleep(0.1)


class ClosedLoop:
    """Clients that each send a request when their last one has finished."""

    def __init__(self, row: Row, side: Side, words: traffic.Words) -> None:
        self.row = row
        self.side = side
        self.words = words
        self.indexes = itertools.count()
        self.samples: list[Sample] = []

    async def run_client(self, number: int) -> None:
        row = self.row
        share = number / row.num_clients
        await asyncio.sleep(share * row.warm_up_seconds / 2)

        async with connect(self.side.port) as connection:
            # In a steady state, the running requests are at all stages of their output. A short
            # prompt with the rest of an output starts that state without a burst of prefills.
            stage = number * 0.618 % 1
            if num_tokens := round(stage * row.traffic.output_tokens()):
                await connection.send(traffic.chat(self.words.draw(f"{number}", 1), num_tokens))

            for index in self.indexes:
                request = row.traffic.request(self.words, index)
                pause = random.Random(f"pause {index}").uniform(0, row.max_pause_seconds)
                await asyncio.sleep(pause)
                response = await connection.send(request)
                self.samples.append(Sample(response.times[-1], response.ttft_seconds()))


class ResumedStreams:
    """Long streams that start on an engine which is then killed."""

    def __init__(self, row: Row, side: Side, words: traffic.Words) -> None:
        self.turns = row.resumed
        self.side = side
        self.words = words
        self.responses = [Response() for _ in range(row.num_resumed)]
        self.tasks: list[asyncio.Task[None]] = []

    async def start(self, group: asyncio.TaskGroup) -> None:
        """Returns when every stream has resumed."""
        if not self.turns:
            return

        await asyncio.to_thread(self.side.prepare_failover)
        await send_all(self.side, self.turns.primers(self.words))
        for index, response in enumerate(self.responses):
            request = self.turns.request(self.words, index)
            self.tasks.append(group.create_task(self.read(request, response)))
        await self.wait_for_tokens(1)

        await asyncio.to_thread(self.side.fail_over)
        await self.wait_for_tokens(RESUMED_TOKENS)
        if (count := self.side.count_failovers()) is not None and count < len(self.responses):
            raise RequestError(f"only {count:g} of {len(self.responses)} streams failed over")

    async def read(self, request: Request, response: Response) -> None:
        async with connect(self.side.port) as connection:
            await connection.send(request, response)

    async def wait_for_tokens(self, count: int) -> None:
        goals = [(each, len(each.token_times()) + count) for each in self.responses]
        await wait_until(lambda: all(len(each.token_times()) >= goal for each, goal in goals))

    async def finish(self) -> None:
        """Reads the rest of each stream, which checks it."""
        if any(task.done() for task in self.tasks):
            raise RequestError("a resumed stream ended during the measurement; lower --seconds")
        with self.side.fast_forward():
            await wait_until(lambda: all(task.done() for task in self.tasks))

    def token_times(self) -> list[float]:
        return sorted(at for response in self.responses for at in response.token_times())


def take_snapshot(side: Side) -> Snapshot:
    return Snapshot(time.perf_counter(), side.read_cpu(), MachineTicks.read())


async def count_cache_tokens(row: Row, side: Side) -> tuple[float, float]:
    """Returns the prompt tokens that vLLM has found on the device, and those it has looked up."""
    if not row.traffic.has_recurring_prefixes():
        return 0, 0

    text = await side.read_engine_metrics()
    hits, queries = (f"vllm:prefix_cache_{name}_total" for name in ("hits", "queries"))
    return sum(parse_metrics(text, hits).values()), sum(parse_metrics(text, queries).values())


async def measure(row: Row, side: Side, words: traffic.Words, seconds: float) -> Run:
    loop = ClosedLoop(row, side, words)
    streams = ResumedStreams(row, side, words)

    async with asyncio.TaskGroup() as group:
        await streams.start(group)
        hits_before, queries_before = await count_cache_tokens(row, side)
        clients = [group.create_task(loop.run_client(each)) for each in range(row.num_clients)]
        await asyncio.sleep(row.warm_up_seconds)

        before = take_snapshot(side)
        await asyncio.sleep(seconds)
        after = take_snapshot(side)

        for client in clients:
            client.cancel()
        hits, queries = await count_cache_tokens(row, side)
        await streams.finish()

    if row.resumed:
        progress = [at for at in streams.token_times() if before.at <= at <= after.at]
    else:
        progress = sorted(sample.ended_at for sample in loop.samples)
    num_queries = queries - queries_before
    hit_rate = (hits - hits_before) / num_queries if num_queries else None
    return Run(before, after, loop.samples, progress, hit_rate)
