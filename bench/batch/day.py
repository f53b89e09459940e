"""Replays a compressed day of agents on timed vLLM servers, with and without a batch job.

The number of agents follows a cosine between a fifth of capacity and all of it. The two runs take
about six minutes. bench/README.md has the method.
"""

import asyncio
import math
import sys
from argparse import Namespace
from statistics import mean
from typing import Any, NamedTuple

import uvloop

import records
from batch import workload
from batch.jobs import ApiJob, Job
from harness import percentile, print_header, print_machine, print_row, serving_parser
from routers import client, deployment
from routers.agents import Agents, draw_sessions

HOURS_PER_ROW = 2
MIN_LOAD = 0.2


class Period(NamedTuple):
    hour: int
    agents: int
    agent_tokens_per_second: int
    batch_tokens_per_second: int
    ttft_p95_seconds: float


def count_agents(args: Namespace, hour: float) -> int:
    swing = (1 - math.cos(2 * math.pi * hour / 24)) / 2
    load = MIN_LOAD + (1 - MIN_LOAD) * swing
    return round(float(load * args.engines * workload.AGENTS_PER_ENGINE))


async def replay(
    args: Namespace, target: deployment.Deployment, scaled: list[Any], job_type: type[Job]
) -> list[Period]:
    [url] = target.urls
    seconds = args.seconds * HOURS_PER_ROW / 24
    async with client.connect(timeout_seconds=None) as http:
        pending = draw_sessions(scaled, sys.maxsize, seed=1)
        agents = Agents(http, args.routers[0], pending, args)
        job = job_type(args, http, url)
        await job.run()
        tasks: list[asyncio.Task[None]] = []

        async def run_period(hour: int) -> Period:
            num_agents = count_agents(args, hour + HOURS_PER_ROW / 2)
            while len(tasks) > num_agents:
                tasks.pop().cancel()
            added = num_agents - len(tasks)
            delays = (index * seconds / added for index in range(added))
            tasks.extend(asyncio.create_task(agents.run_client(url, delay)) for delay in delays)

            agents.turns.clear()
            lines_before = await job.count_lines()
            await asyncio.sleep(seconds)
            batch_tokens = (await job.count_lines() - lines_before) * job.tokens_per_line()
            if errors := [turn.outcome.error for turn in agents.turns if turn.outcome.error]:
                raise SystemExit(f"a turn has failed: {errors[0]}")

            stride = args.sizes.stride
            tokens = sum(turn.new_tokens + turn.output_tokens * stride for turn in agents.turns)
            ttft = percentile((turn.outcome.ttft_seconds for turn in agents.turns), 0.95)
            rates = (round(count / seconds * args.slowdown) for count in (tokens, batch_tokens))
            return Period(hour, num_agents, *rates, round(ttft / args.slowdown, 2))

        # The first period only warms up.
        periods = [await run_period(hour) for hour in range(-HOURS_PER_ROW, 24, HOURS_PER_ROW)]
        for task in tasks:
            task.cancel()
        return periods[1:]


def main() -> None:
    args = workload.parse_arguments(serving_parser(__doc__), seconds=150)
    router = workload.starling(args)
    recorder = records.Recorder(args.json, "batch-day", ["--sessions", "--model"])

    days = {}
    with workload.prepare(args, [router]) as (scaled, note):
        print_machine()
        for name, job_type in {"none": Job, "Batch API": ApiJob}.items():
            with deployment.deploy(args, router) as target:
                days[name] = uvloop.run(replay(args, target, scaled, job_type))

    print_header("Batch", "Agents", "Batch job", "All useful tokens, millions per engine-hour")
    for name, periods in days.items():
        agent_rate = mean(period.agent_tokens_per_second for period in periods)
        batch_rate = mean(period.batch_tokens_per_second for period in periods)
        rates = (agent_rate, batch_rate, agent_rate + batch_rate)
        print_row(name, *(round(rate * 3_600 / args.engines / 1e6, 1) for rate in rates))

    rows = [[name, *period] for name, periods in days.items() for period in periods]
    recorder.save(note=note, curve={"columns": ["batch", *Period._fields], "rows": rows})


if __name__ == "__main__":
    main()
