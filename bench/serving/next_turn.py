"""Measures the CPU time of the next turn of a 100,000-token chat, alone and among many sessions.

The gateway, the router and the worker are separate processes. The tokenizer is the default model's,
with the normalizer of Qwen's or Gemma's. Every message has a character beyond ASCII. The engine is
simulated within the worker, and takes no time.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import random
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import records
from harness import (
    Cluster,
    fetch_tokenizer,
    median_ratio,
    names,
    own_cpu_seconds,
    post,
    print_header,
    print_machine,
    print_row,
    random_prompt,
    serving_parser,
    write_long_context_model,
)

NORMALIZERS: dict[str, dict[str, Any]] = {
    "Qwen": {"type": "NFC"},
    "Gemma": {"type": "Replace", "pattern": {"String": " "}, "content": "\u2581"},
}
PROMPT_TOKENS = 100_000
MESSAGE_WORDS = 400
TIMING = """[curve.terms]
step_ms = 1.0
prefill_token_ms = 0.0
attention_million_ms = 0.0
context_token_ms = 0.0
"""

Conversation = list[dict[str, str]]


class TurnCost(NamedTuple):
    """The CPU time of each node, in milliseconds."""

    gateway: float
    router: float
    worker: float


# The rounds of the binary, and then those of the baseline.
Results = list[list[TurnCost]]


def conversation(session: float | str, num_messages: int) -> Conversation:
    return [
        {
            "role": ("user", "assistant")[number % 2],
            "content": f"\u2192 {random_prompt(MESSAGE_WORDS, f'{session}/{number}')}",
        }
        for number in range(num_messages)
    ]


def start_nodes(cluster: Cluster, source: Path, normalizer: str) -> None:
    model, timing = cluster.directory / "model", cluster.directory / "timing.toml"
    changes = {"tokenizer.json": {"normalizer": NORMALIZERS[normalizer]}}
    write_long_context_model(source, model, changes)
    timing.write_text(TIMING)

    engine = ["--engine", "simulated", "--model", model, "--timing", timing]
    sizes = ["--kv-cache-memory-mib", 8192, "--max-num-batched-tokens", 65536]
    cluster.add_node("gateway", "--role", "gateway")
    cluster.add_node("router", "--role", "router")
    cluster.add_worker("worker", *engine, *sizes)
    cluster.wait_ready(1)


def take_turn(cluster: Cluster, messages: Conversation) -> int:
    """Returns the prompt's tokens."""
    body = {"model": cluster.model, "messages": messages, "max_tokens": 1}
    with post(f"{cluster.gateway.url}/v1/chat/completions", body) as response:
        return int(json.load(response)["usage"]["prompt_tokens"])


def measure_turns(cluster: Cluster, turns: list[Conversation]) -> TurnCost:
    """Returns the mean cost of a turn, which includes the work that follows its response."""
    pids = [cluster.nodes[name].process.pid for name in TurnCost._fields]
    starts = {pid: own_cpu_seconds(pid) for pid in pids}
    for messages in turns:
        take_turn(cluster, messages)
    return TurnCost(*((own_cpu_seconds(pid) - starts[pid]) * 1e3 / len(turns) for pid in pids))


def measure_next_turns(
    args: argparse.Namespace, clusters: list[Cluster], sessions: Sequence[int], num_messages: int
) -> Results:
    """Each turn adds two new messages to one of `sessions`. All clusters get the same turns."""
    results: Results = [[] for _ in clusters]
    for _ in range(args.rounds):
        turns = [
            conversation(session, num_messages) + conversation(random.random(), 3)[1:]
            for session in random.choices(sessions, k=args.turns)
        ]
        for cluster, rounds in zip(clusters, results, strict=True):
            rounds.append(measure_turns(cluster, turns))
    return results


def measure(args: argparse.Namespace, clusters: list[Cluster], name: str) -> dict[int, Results]:
    """Prints the gateway's row, and returns the results for each number of sessions."""
    sample_tokens = [take_turn(cluster, conversation("sample", 101)) for cluster in clusters]
    num_messages = int(PROMPT_TOKENS / sample_tokens[0] * 101) | 1
    first_turn = conversation(0, num_messages)
    first = [measure_turns(cluster, [first_turn]) for cluster in clusters][0]
    tokens = take_turn(clusters[0], first_turn)
    alone = measure_next_turns(args, clusters, [0], num_messages)

    for session in range(1, args.sessions):
        messages = conversation(session, num_messages)
        for cluster in clusters:
            take_turn(cluster, messages)
    among = measure_next_turns(args, clusters, range(args.sessions), num_messages)

    alone_ms, among_ms = (median(cost.gateway for cost in each[0]) for each in (alone, among))
    times = [round(ms, 1) for ms in (first.gateway, alone_ms, among_ms)]
    memory_mib = clusters[0].gateway.memory_bytes() >> 20
    print_row(name, tokens, *times, round(among_ms / alone_ms, 2), memory_mib)
    return {1: alone, args.sessions: among}


def print_nodes(name: str, num_sessions: int, results: Results) -> None:
    totals = [[sum(cost) for cost in rounds] for rounds in results]
    for binary, rounds, own in zip(("this", "baseline"), results, totals, strict=False):
        times = [round(median(ms), 2) for ms in (*zip(*rounds, strict=True), own)]
        ratios = [median_ratio(own, baseline) for baseline in totals[1:]]
        print_row(name, num_sessions, binary, *times, *ratios)


def main() -> None:
    parser = serving_parser(__doc__)
    parser.add_argument("--baseline", type=Path, help="another Starling binary to compare with")
    parser.add_argument("--normalizers", type=names(NORMALIZERS), default=list(NORMALIZERS))
    parser.add_argument("--sessions", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--turns", type=int, default=70, help="in each round")
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "next-turn")
    source = fetch_tokenizer(args.binary, args.model)

    print_machine()
    among = f"Among {args.sessions:,} sessions, ms"
    turns = ["First turn, ms", "Next turn alone, ms", among]
    print_header("Normalizer", "Tokens", *turns, "Ratio", "Memory, MiB")
    results = {}
    for name in args.normalizers:
        with contextlib.ExitStack() as cleanup:
            binaries = filter(None, [args.binary, args.baseline])
            clusters = [cleanup.enter_context(Cluster(binary)) for binary in binaries]
            for cluster in clusters:
                start_nodes(cluster, source, name)
            results[name] = measure(args, clusters, name)

    nodes = ["Gateway, ms", "Router, ms", "Worker, ms", "Together, ms"]
    ratio = ["Against the baseline"] if args.baseline else []
    print_header("Normalizer", "Sessions", "Binary", *nodes, *ratio)
    for name, by_sessions in results.items():
        for num_sessions, each in by_sessions.items():
            print_nodes(name, num_sessions, each)
    recorder.save()


if __name__ == "__main__":
    main()
