"""Runs recorded coding agents through real routers, in front of the same mock engines with finite KV memory.

  bench/run.py agents
  bench/run.py agents --clients 96 --seeds 1 --routers "starling,dynamo-agents --acting-token-weight 0.6"

The first run downloads the sessions and installs the peers. Each combination of router, number of clients and seed
takes about 100 s, so the defaults take about 75 minutes. bench/README.md describes the method.
"""

import asyncio
import itertools
import random
import statistics
import sys
import time
from pathlib import Path
from typing import NamedTuple

import uvloop

import records
from harness import cpu_seconds, integers, percentile, print_header, print_machine, print_row, serving_parser
from routers import client, deployment, mock_engine, sessions

ENGINES = 4
BLOCKS = 2_048
WORDS_PER_ID = sessions.TOKENS_PER_ID // sessions.PROMPT_SCALE
# Above this utilization, processes often wait for a core, which slows both the router and the engines.
CPU_SHORTAGE_PERCENT = 80


class Result(NamedTuple):
    turns_per_second: float
    hit_rate: float
    ttft_p50_seconds: float
    ttft_p99_seconds: float
    longest_turn_seconds: float
    failed: int
    router_cores: float
    machine_cpu_percent: float


class Counters(NamedTuple):
    seconds: float
    prompt_tokens: float
    cached_tokens: float
    router_cpu_seconds: float
    machine_ticks: int
    machine_idle_ticks: int


def read_counters(target):
    # The fields from `user` to `steal`. The fourth and fifth are `idle` and `iowait`.
    ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
    return Counters(
        seconds=time.perf_counter(),
        prompt_tokens=sum(target.engine_metric(mock_engine.PROMPT_TOKENS)),
        cached_tokens=sum(target.engine_metric(mock_engine.CACHED_TOKENS)),
        router_cpu_seconds=cpu_seconds(process.pid for process in target.processes),
        machine_ticks=sum(ticks),
        machine_idle_ticks=ticks[3] + ticks[4],
    )


class SessionText:
    """Random words for a session's block IDs. Sessions with the same tool definitions start with the same words."""

    def __init__(self, name, tool_tokens, vocabulary):
        self.vocabulary = vocabulary
        self.rng = random.Random(name)
        # The first ID is 1.
        self.words = random.Random(tool_tokens).choices(vocabulary, k=WORDS_PER_ID + tool_tokens)

    def prompt(self, turn):
        words = [""]
        for first, count in turn["blocks"]:
            end = (first + count) * WORDS_PER_ID
            self.words += self.rng.choices(self.vocabulary, k=max(end - len(self.words), 0))
            words += self.words[first * WORDS_PER_ID : end]
        return " ".join(words)


def draw_sessions(scaled, num_clients, seed):
    """Yields named sessions without end. The first ones start at a random turn, as in a steady state."""
    rng = random.Random(seed)
    order = list(scaled)
    rng.shuffle(order)

    for index, session in enumerate(itertools.cycle(order)):
        first_turn = int(rng.random() * len(session["turns"])) if index < num_clients else 0
        if session["turns"]:
            yield {**session, "name": f"agent-{index}", "turns": session["turns"][first_turn:]}


class Agents:
    """Closed-loop clients, each of which replays one session after another."""

    def __init__(self, http, router, pending_sessions, vocabulary):
        self.http = http
        self.router = router
        self.pending_sessions = pending_sessions
        self.vocabulary = vocabulary
        self.outcomes = []
        # The start of each session's unfinished turn.
        self.sent_at = {}

    async def run_client(self, url, delay):
        await asyncio.sleep(delay)
        for session in self.pending_sessions:
            await self.replay_session(url, session)

    async def replay_session(self, url, session):
        name = session["name"]
        text = SessionText(name, session["tool_tokens"], self.vocabulary)
        headers = {self.router.session_header: name}

        for turn in session["turns"]:
            await asyncio.sleep(turn["pause_s"])
            self.sent_at[name] = time.perf_counter()
            outcome = await client.complete(self.http, url, text.prompt(turn), turn["output"], headers)
            self.outcomes.append(outcome)
            del self.sent_at[name]

        if self.router.session_end_header:
            headers[self.router.session_end_header] = "true"
            await client.complete(self.http, url, f" {mock_engine.OUTPUT_WORD}", 1, headers)

    def summarize(self, before, after):
        change = Counters(*(end - start for start, end in zip(before, after)))
        ttfts = [outcome.ttft_seconds for outcome in self.outcomes if not outcome.error]
        errors = [outcome.error for outcome in self.outcomes if outcome.error]
        if errors:
            print(f"{self.router.label}: first failure: {errors[0]}", file=sys.stderr)

        # A starved session finishes no turn, so only its unfinished turn reveals it.
        durations = [outcome.e2e_seconds for outcome in self.outcomes]
        durations += [after.seconds - sent_at for sent_at in self.sent_at.values()]

        return Result(
            turns_per_second=len(ttfts) / change.seconds,
            hit_rate=change.cached_tokens / max(change.prompt_tokens, 1),
            ttft_p50_seconds=percentile(ttfts, 0.5),
            ttft_p99_seconds=percentile(ttfts, 0.99),
            longest_turn_seconds=max(durations, default=0),
            failed=len(errors),
            router_cores=change.router_cpu_seconds / change.seconds,
            machine_cpu_percent=100 * (1 - change.machine_idle_ticks / change.machine_ticks),
        )


async def measure(args, router, target, num_clients, pending_sessions):
    # The end of the run cancels the remaining requests.
    async with client.connect(timeout_seconds=None) as http, asyncio.TaskGroup() as group:
        agents = Agents(http, router, pending_sessions, sorted(args.token_ids))
        stagger = args.warm_up / 2 / num_clients
        urls = itertools.cycle(target.urls)
        tasks = [group.create_task(agents.run_client(next(urls), index * stagger)) for index in range(num_clients)]

        await asyncio.sleep(args.warm_up)
        before = read_counters(target)
        agents.outcomes.clear()

        await asyncio.sleep(args.seconds)
        result = agents.summarize(before, read_counters(target))
        for task in tasks:
            task.cancel()
        return result


def print_medians(num_clients, router, results):
    median = Result(*map(statistics.median, zip(*results)))
    was_short = any(result.machine_cpu_percent > CPU_SHORTAGE_PERCENT for result in results)
    print_row(
        num_clients,
        router.label,
        round(median.turns_per_second, 1),
        round(median.hit_rate, 2),
        round(median.ttft_p50_seconds, 2),
        round(median.ttft_p99_seconds, 1),
        round(median.longest_turn_seconds, 1),
        sum(result.failed for result in results),
        round(median.router_cores, 2),
        round(median.machine_cpu_percent),
        "yes" if was_short else "no",
    )


def main():
    parser = serving_parser(__doc__)
    deployment.add_flags(parser, "starling,dynamo-agents,dynamo-agents-capped,dynamo,sglang", ENGINES, BLOCKS)
    parser.add_argument("--clients", type=integers, default="64,96,144", help="concurrent agents; default: %(default)s")
    parser.add_argument("--warm-up", type=float, default=20, help="seconds before the measurement")
    parser.add_argument("--seconds", type=float, default=70, help="duration of the measurement")
    sessions.add_sessions_flag(parser)
    records.add_json_flag(parser)
    args = parser.parse_args()

    recorder = records.Recorder(args.json, "agents", ["--sessions", "--peers", "--model"])
    recorded = sessions.load(args.sessions)
    scaled = [sessions.scale(session) for session in recorded]
    if not any(session["turns"] for session in scaled):
        parser.error("--sessions: the file has no usable turn")
    deployment.prepare(args)

    note = f"Input: {sessions.describe(recorded)}. Seeds per row: {args.seeds}."
    print_machine()
    print(note)
    latency = ["TTFT p50, s", "TTFT p99, s", "Longest turn, s"]
    cpu = ["Router CPU, cores", "Machine CPU, %", "Short of CPU"]
    print_header("Agents", "Router", "Turns/s", "Hit rate", *latency, "Failed", *cpu)

    runs = {"columns": ["agents", "router", "seed", *Result._fields], "rows": []}
    for num_clients in args.clients:
        results = {router: [] for router in args.routers}
        # Routers alternate, so that a change in the machine's speed affects all of them.
        for seed, router in itertools.product(range(1, args.seeds + 1), args.routers):
            with deployment.deploy(args, router) as target:
                pending_sessions = draw_sessions(scaled, num_clients, seed)
                result = uvloop.run(measure(args, router, target, num_clients, pending_sessions))

            results[router].append(result)
            runs["rows"].append([num_clients, router.label, seed, *(round(value, 3) for value in result)])
            print(records.rows(runs)[-1], file=sys.stderr)

        for router in args.routers:
            print_medians(num_clients, router, results[router])
        recorder.save(note=note, runs=runs)


if __name__ == "__main__":
    main()
