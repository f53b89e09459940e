"""Sends load through `http-load`, and measures the CPU time of the processes that serve it."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from harness import RELEASE, ROOT, cpu_seconds, run_json

GATEWAY_CORE = min(os.sched_getaffinity(0))
# The core of the workers, the engines and the load generator.
BACKEND_CORE = max(os.sched_getaffinity(0))
CHAT = "/v1/chat/completions"


@contextlib.contextmanager
def pinned_to(core: int) -> Iterator[None]:
    """Pins the processes started inside the block to one core."""
    previous = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, previous)


def add_flags(parser: argparse.ArgumentParser, seconds: float) -> None:
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=seconds, help="of one measurement")
    parser.add_argument("--load", default=RELEASE / "http-load", help="the load generator")
    # The license is the one English text of the repository that never changes.
    parser.add_argument("--corpus", type=Path, default=ROOT / "LICENSE", help="the prompts' words")


def words(count: int) -> str:
    """Returns a placeholder that `http-load` replaces with random words."""
    return f"@@words {count}@@"


def token_ids(count: int) -> str:
    """Returns a placeholder that `http-load` replaces with an array of random token IDs."""
    return f"@@ids {count}@@"


class Gateway(NamedTuple):
    name: str
    pid: int
    address: str
    model: str = "mock"
    # Starling's workers. The peers' backends stand for engines, so they are not counted.
    worker_pids: tuple[int, ...] = ()


class Load(NamedTuple):
    """The fields of `LoadConfig` in bench/http_load/src/load_generator.rs."""

    path: str
    body: dict[str, Any]
    connections: int = 64
    distinct: int = 0
    rate: float | None = None
    max_requests: int | None = None


class Cost(NamedTuple):
    """CPU time per request."""

    gateway_us: float
    workers_us: float

    @property
    def total_us(self) -> float:
        return self.gateway_us + self.workers_us


class CpuMeter:
    """Counts the CPU time that processes use from its creation."""

    def __init__(self, gateway_pids: Sequence[int], worker_pids: Sequence[int]) -> None:
        self.starts = [(pids, cpu_seconds(pids)) for pids in (gateway_pids, worker_pids)]

    def divide(self, requests: int) -> Cost:
        return Cost(*((cpu_seconds(pids) - start) * 1e6 / requests for pids, start in self.starts))


class Measurement(NamedTuple):
    requests_per_second: float
    first_byte_ms: float
    events_per_request: float
    cost: Cost


def send(args: argparse.Namespace, gateway: Gateway, load: Load, seconds: float) -> Any:
    """Returns the load generator's report."""
    config = load._asdict() | {
        "address": gateway.address,
        "body": json.dumps({"model": gateway.model, **load.body}, ensure_ascii=False),
        "corpus": str(args.corpus),
        # Recurring prompts are the same in every round, and the others never repeat.
        "seed": 7 if load.distinct else random.getrandbits(64),
        "seconds": seconds,
    }
    with pinned_to(BACKEND_CORE):
        return run_json(args.load, "load", input=json.dumps(config))


def measure(args: argparse.Namespace, gateway: Gateway, load: Load, seconds: float) -> Measurement:
    meter = CpuMeter([gateway.pid], gateway.worker_pids)
    report = send(args, gateway, load, seconds)
    if report["failed"] or not report["requests"]:
        raise SystemExit(f"{gateway.name} failed on {load.path}: {report}")
    return Measurement(
        requests_per_second=report["requests_s"],
        first_byte_ms=report["ttfb_ms"][0],
        events_per_request=report["events_per_request"],
        cost=meter.divide(report["requests"]),
    )


def warm_up(args: argparse.Namespace, gateway: Gateway, load: Load) -> None:
    """Opens the gateway's connections to its backends, and sends each recurring prompt."""
    max_requests = max(load.distinct, 2 * load.connections)
    measure(args, gateway, load._replace(rate=None, max_requests=max_requests), seconds=60)
