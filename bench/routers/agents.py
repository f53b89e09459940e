"""Runs recorded coding agents through real routers, in front of real vLLM servers whose forward pass is a timed wait.

  bench/run.py agents
  bench/run.py agents --clients 144 --seeds 1 --routers "starling,starling/eager,sglang/lazy,sglang*1.5"

After a router's name, /TIER selects the engines' host tier and *FACTOR multiplies its size. The tiers are vLLM's
default (eager), its lazy one (lazy), Starling's (starling) and none. The first run installs vLLM and the peers, and
downloads the sessions. Each combination of router, number of clients and seed takes about two minutes. bench/README.md
describes the method.
"""

import asyncio
import itertools
import os
import random
import statistics
import sys
import time
from pathlib import Path
from typing import NamedTuple

import uvloop

import records
from harness import (
    CPU_SHORTAGE_PERCENT,
    MachineTicks,
    cpu_seconds,
    integers,
    percentile,
    print_header,
    print_machine,
    print_row,
    serving_parser,
)
from routers import client, deployment, network, sessions
from routers.sizes import SIZES
from routers.timed_vllm import servers, spec

ENGINES = 4
ROUTERS = "starling,sglang,sglang/lazy,sglang*1.5,dynamo-agents,dynamo"


class Result(NamedTuple):
    turns_per_second: float
    hit_rate: float
    ttft_p50_seconds: float
    ttft_p95_seconds: float
    ttft_p99_seconds: float
    longest_turn_seconds: float
    tokens_per_second_p25: float
    failed: int
    checked_hits: int
    wrong_hits: int
    router_cores: float
    router_ms_per_turn: float
    machine_cpu_percent: float


class Turn(NamedTuple):
    prompt_tokens: int
    output_tokens: int
    outcome: client.Outcome
    # What the prompt adds to the session's previous one.
    new_tokens: int
    # The prefix that it has in common with that prompt, which an unlimited cache would hit.
    repeated_tokens: int
    tool_tokens: int

    def tokens_per_second(self):
        return (self.output_tokens - 1) / max(self.outcome.e2e_seconds - self.outcome.ttft_seconds, 1e-6)


class Snapshot(NamedTuple):
    seconds: float
    router_cpu_seconds: float
    machine: MachineTicks
    engines: spec.Counters


def take_snapshot(target):
    counters = (engine.read_counters() for engine in target.engines)
    router_cpu_seconds = cpu_seconds(process.pid for process in target.processes)
    engines = spec.Counters(*map(sum, zip(*counters)))
    return Snapshot(time.perf_counter(), router_cpu_seconds, MachineTicks.read(), engines)


class SessionText:
    """Random words for a session's block IDs. Sessions with the same tool definitions start with the same words."""

    def __init__(self, name, tool_tokens, vocabulary, words_per_id):
        self.vocabulary = vocabulary
        self.words_per_id = words_per_id
        self.rng = random.Random(name)
        # The first ID is 1.
        self.words = random.Random(tool_tokens).choices(vocabulary, k=words_per_id + tool_tokens)

    def prompt_words(self, turn):
        words = []
        for first, count in turn["blocks"]:
            end = (first + count) * self.words_per_id
            self.words += self.rng.choices(self.vocabulary, k=max(end - len(self.words), 0))
            words += self.words[first * self.words_per_id : end]
        return words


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

    def __init__(self, http, router, pending_sessions, args, fields=None):
        self.http = http
        self.fields = fields
        self.router = router
        self.pending_sessions = pending_sessions
        self.vocabulary = sorted(args.token_ids)
        self.sizes = args.sizes
        self.turns = []
        # The start of each session's unfinished turn.
        self.sent_at = {}

    async def run_client(self, url, delay):
        await asyncio.sleep(delay)
        for session in self.pending_sessions:
            await self.replay_session(url, session)

    async def replay_session(self, url, session):
        name = session["name"]
        words_per_id = sessions.TOKENS_PER_ID // self.sizes.prompt_divisor
        text = SessionText(name, session["tool_tokens"], self.vocabulary, words_per_id)
        headers = {self.router.session_header: name}
        previous_tokens = 0
        previous_ids = []

        for turn in session["turns"]:
            await asyncio.sleep(turn["pause_s"])
            words = text.prompt_words(turn)
            self.sent_at[name] = time.perf_counter()
            outcome = await client.complete(self.http, url, " ".join(["", *words]), turn["output"], headers, self.fields)

            ids = [each for first, count in turn["blocks"] for each in range(first, first + count)]
            repeated = len(os.path.commonprefix([previous_ids, ids])) * words_per_id
            added = max(len(words) - previous_tokens, 0)
            self.turns.append(Turn(len(words), turn["output"], outcome, added, repeated, session["tool_tokens"]))
            previous_tokens, previous_ids = len(words), ids
            del self.sent_at[name]

        if self.router.session_end_header:
            headers[self.router.session_end_header] = "true"
            await client.complete(self.http, url, f" {spec.OUTPUT_WORD}", 1, headers)

    def summarize(self, at_start, before, after):
        seconds = after.seconds - before.seconds
        router_seconds = after.router_cpu_seconds - before.router_cpu_seconds
        engines = spec.Counters(*(end - start for start, end in zip(before.engines, after.engines)))
        served = [turn for turn in self.turns if not turn.outcome.error]
        if errors := [turn.outcome.error for turn in self.turns if turn.outcome.error]:
            print(f"{self.router.label}: first failure: {errors[0]}", file=sys.stderr)

        slowdown = self.sizes.slowdown
        ttfts = [turn.outcome.ttft_seconds / slowdown for turn in served]
        speeds = [turn.tokens_per_second() * self.sizes.stride * slowdown for turn in served if turn.output_tokens > 1]
        # A starved session finishes no turn, so only its unfinished turn reveals it.
        durations = [turn.outcome.e2e_seconds for turn in self.turns]
        durations += [after.seconds - sent_at for sent_at in self.sent_at.values()]

        return Result(
            turns_per_second=len(served) / seconds * slowdown,
            hit_rate=1 - engines.prefill_tokens / max(sum(turn.prompt_tokens for turn in served), 1),
            ttft_p50_seconds=percentile(ttfts, 0.5),
            ttft_p95_seconds=percentile(ttfts, 0.95),
            ttft_p99_seconds=percentile(ttfts, 0.99),
            longest_turn_seconds=max(durations, default=0) / slowdown,
            tokens_per_second_p25=percentile(speeds, 0.25),
            failed=len(errors),
            checked_hits=int(after.engines.checked_hits - at_start.checked_hits),
            wrong_hits=int(after.engines.wrong_hits - at_start.wrong_hits),
            router_cores=router_seconds / seconds,
            router_ms_per_turn=router_seconds * 1e3 / max(len(served), 1),
            machine_cpu_percent=after.machine.busy_percent_since(before.machine),
        )


async def measure(args, router, target, num_clients, pending_sessions):
    # The end of the run cancels the remaining requests.
    async with client.connect(timeout_seconds=None) as http, asyncio.TaskGroup() as group:
        agents = Agents(http, router, pending_sessions, args)
        at_start = take_snapshot(target).engines
        stagger = args.warm_up / 2 / num_clients
        urls = itertools.cycle(target.urls)
        tasks = [group.create_task(agents.run_client(next(urls), index * stagger)) for index in range(num_clients)]

        await asyncio.sleep(args.warm_up)
        before = take_snapshot(target)
        agents.turns.clear()

        await asyncio.sleep(args.seconds)
        result = agents.summarize(at_start, before, take_snapshot(target))
        for task in tasks:
            task.cancel()
        return result


def print_medians(args, num_clients, router, results):
    median = Result(*map(statistics.median, zip(*results)))
    was_short = any(result.machine_cpu_percent > CPU_SHORTAGE_PERCENT for result in results)
    print_row(
        num_clients,
        router.label,
        describe_tier(args, router),
        round(median.turns_per_second, 1),
        round(median.hit_rate, 2),
        round(median.ttft_p50_seconds, 2),
        round(median.ttft_p99_seconds, 1),
        round(median.longest_turn_seconds, 1),
        sum(result.failed for result in results),
        sum(result.wrong_hits for result in results),
        round(median.router_cores, 2),
        round(median.router_ms_per_turn, 1),
        "yes" if was_short else "no",
    )


def describe_tier(args, router):
    return "none" if router.tier == "none" else f"{router.tier}, {args.host_ratio * router.host_factor:g} ×"


def parse_arguments():
    parser = serving_parser(__doc__)
    deployment.add_flags(parser, ROUTERS, ENGINES)
    add = parser.add_argument
    add("--clients", type=integers, default="96,144,192", help="concurrent agents; default: %(default)s")
    add("--sizes", choices=SIZES, default="scaled", help="of prompts, outputs, pauses and caches; default: %(default)s")
    add("--stride", type=int, default=4, help="steps that one step stands for; default: %(default)s")
    add("--slowdown", type=float, default=1, help="stretch time by this factor, if the run is short of CPU")
    add("--host-ratio", type=float, default=2, help="host memory as a multiple of the device's; default: %(default)s")
    add("--disk-ratio", type=float, default=0, help="likewise for Starling's disk tier, whose speed is not scaled")
    add("--network", type=float, default=400, help="Gbit/s per worker, or 0 to make pulls fail; default: %(default)s")
    add("--warm-up", type=float, help="seconds before the measurement")
    add("--seconds", type=float, help="duration of the measurement")
    add("--metrics", type=Path, metavar="DIR", help="save the metrics of Starling's nodes after each run")
    sessions.add_sessions_flag(parser)
    records.add_json_flag(parser)

    args = parser.parse_args()
    args.sizes = SIZES[args.sizes].stretch(args.stride, args.slowdown)
    args.warm_up = (args.warm_up or args.sizes.warm_up_seconds) * args.slowdown
    args.seconds = (args.seconds or args.sizes.seconds) * args.slowdown
    return args


def main():
    args = parse_arguments()
    recorded = sessions.load(args.sessions)
    scaled = [sessions.scale(session, args.sizes) for session in recorded]
    if not any(session["turns"] for session in scaled):
        sys.exit("--sessions: the file has no usable turn")

    deployment.prepare(args)
    servers.install()
    network.enter_namespace()
    with servers.ForkServer() as args.fork_server:
        num_wrong_hits = compare(args, scaled, f"Input: {sessions.describe(recorded)}. Seeds per row: {args.seeds}.")
    if num_wrong_hits:
        sys.exit(f"{num_wrong_hits} cache hits had the wrong contents")


def compare(args, scaled, note):
    """Prints and records the table, and returns the number of wrong hits."""
    recorder = records.Recorder(args.json, "agents", ["--sessions", "--peers", "--model", "--metrics"])
    print_machine()
    print(note)
    latency = ["TTFT p50, s", "TTFT p99, s", "Longest turn, s"]
    checks = ["Failed", "Wrong hits", "Router CPU, cores", "Router CPU per turn, ms", "Short of CPU"]
    print_header("Agents", "Router", "Host tier", "Turns/s", "Hit rate", *latency, *checks)

    runs = {"columns": ["agents", "router", "tier", "seed", *Result._fields], "rows": []}
    for num_clients in args.clients:
        results = {router: [] for router in args.routers}
        # Routers alternate, so that a change in the machine's speed affects all of them.
        for seed, router in itertools.product(range(1, args.seeds + 1), args.routers):
            with deployment.deploy(args, router) as target:
                pending_sessions = draw_sessions(scaled, num_clients, seed)
                result = uvloop.run(measure(args, router, target, num_clients, pending_sessions))
                if args.metrics:
                    target.save_metrics(args.metrics)

            results[router].append(result)
            figures = (round(value, 3) for value in result)
            runs["rows"].append([num_clients, router.label, describe_tier(args, router), seed, *figures])
            print(records.rows(runs)[-1], file=sys.stderr)

        for router in args.routers:
            print_medians(args, num_clients, router, results[router])
        recorder.save(note=note, runs=runs)
    return sum(row["wrong_hits"] for row in records.rows(runs))


if __name__ == "__main__":
    main()
