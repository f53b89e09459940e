"""Runs an endless batch job beside agents at half of capacity, on timed vLLM servers.

Starling gets the job through its Batch API. Behind sglang-router, clients send the lines with a low
priority, at each of several concurrencies. A row takes about 70 s. bench/README.md has the method.
"""

import asyncio
import time
from argparse import Namespace
from collections.abc import Callable
from functools import partial
from typing import Any

import uvloop

import records
from batch import limits, workload
from batch.jobs import ApiJob, ClientJob, Job
from harness import (
    CPU_SHORTAGE_PERCENT,
    integers,
    print_header,
    print_machine,
    print_row,
    serving_parser,
)
from routers import client, deployment
from routers.agents import Agents, Turn, draw_sessions, take_snapshot
from routers.timed_vllm.spec import BLOCK_SIZE

MAX_TTFT_P95_SECONDS = 1
COLUMNS = [
    *("Router", "Batch", "Batch tokens/s", "Of the limit, %", "Of the time limit, %"),
    *("Turns/s", "Hit rate", "Lost hits", "TTFT p95, s", "Tokens/s p25"),
    *("Within target", "Short of CPU"),
]


def count_lost_tokens(turn: Turn) -> int:
    """Returns the tokens in whole blocks that a turn repeats, and that were not cached."""
    cacheable = min(turn.repeated_tokens, turn.prompt_tokens - 1) // BLOCK_SIZE * BLOCK_SIZE
    return int(max(cacheable - turn.outcome.cached_tokens, 0))


async def measure(
    args: Namespace,
    router: deployment.Router,
    target: deployment.Deployment,
    scaled: list[Any],
    new_job: Callable[..., Job],
) -> list[object]:
    num_agents = args.engines * workload.AGENTS_PER_ENGINE // 2
    [url] = target.urls
    async with client.connect(timeout_seconds=None) as http, asyncio.TaskGroup() as group:
        pending = draw_sessions(scaled, num_agents, args.seed)
        agents = Agents(http, router, pending, args, workload.INCLUDE_USAGE)
        job = new_job(args, http, url)
        at_start = take_snapshot(target).engines
        delays = (index * args.warm_up / 2 / num_agents for index in range(num_agents))
        tasks = [group.create_task(agents.run_client(url, delay)) for delay in delays]
        tasks.append(group.create_task(job.run()))

        await asyncio.sleep(args.warm_up)
        lines_before, before = await job.count_lines(), take_snapshot(target)
        agents.turns.clear()
        await asyncio.sleep(args.seconds)
        num_lines = await job.count_lines() - lines_before
        seconds = time.perf_counter() - before.seconds
        result = agents.summarize(at_start, before, take_snapshot(target))
        for task in tasks:
            task.cancel()

    if result.failed or result.wrong_hits:
        raise SystemExit(f"turns have failed, or had wrong cache hits: {result}")
    cached_tokens = sum(turn.outcome.cached_tokens for turn in agents.turns)
    prompt_tokens = sum(turn.prompt_tokens for turn in agents.turns)
    max_lines = limits.calculate(args, job, agents.turns, seconds)
    is_within_target = (
        result.ttft_p95_seconds <= MAX_TTFT_P95_SECONDS
        and result.tokens_per_second_p25 >= 1e3 / workload.ITL_TARGET_MS
    )
    return [
        round(num_lines * job.tokens_per_line() / seconds * args.slowdown),
        round(100 * num_lines / max_lines.by_time_and_memory),
        round(100 * num_lines / max_lines.by_time),
        round(result.turns_per_second, 1),
        round(cached_tokens / prompt_tokens, 3),
        round(sum(map(count_lost_tokens, agents.turns)) / prompt_tokens, 3),
        round(result.ttft_p95_seconds, 2),
        round(result.tokens_per_second_p25, 1),
        "yes" if is_within_target else "no",
        "yes" if result.machine_cpu_percent > CPU_SHORTAGE_PERCENT else "no",
    ]


def main() -> None:
    parser = serving_parser(__doc__)
    add = parser.add_argument
    add("--concurrencies", type=integers, default="0,16,24,32", help="the peer's; 0 sends no line")
    add("--seed", type=int, default=1)
    args = workload.parse_arguments(parser, seconds=40)

    starling = workload.starling(args)
    peer = deployment.ROUTERS["sglang"]._replace(engine_flags=("--scheduling-policy", "priority"))
    rows: list[tuple[deployment.Router, str, Callable[..., Job]]] = [
        (starling, "none", Job),
        (starling, "Batch API", ApiJob),
    ]
    for count in args.concurrencies:
        label = f"{count} clients" if count else "none"
        rows.append((peer, label, partial(ClientJob, concurrency=count)))

    recorder = records.Recorder(args.json, "batch", ["--sessions", "--model"])
    with workload.prepare(args, [starling, peer]) as (scaled, note):
        print_machine()
        print_header(*COLUMNS)
        for router, label, new_job in rows:
            with deployment.deploy(args, router) as target:
                figures = uvloop.run(measure(args, router, target, scaled, new_job))
            print_row(router.label, label, *figures)
    recorder.save(note=note)


if __name__ == "__main__":
    main()
