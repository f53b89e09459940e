"""Measures the gateway's CPU time for the next turn of a 100,000-token chat, alone and among many sessions.

The tokenizer is the default model's, with the normalizer of Qwen's or Gemma's. Every message has a character beyond
ASCII. The engine is simulated, and takes no time.
"""

import json
import random
import shutil
import time
from pathlib import Path

import records
from harness import Cluster, post, print_header, print_machine, print_row, random_prompt, run, serving_parser

NORMALIZERS = {
    "Qwen": {"type": "NFC"},
    "Gemma": {"type": "Replace", "pattern": {"String": " "}, "content": "\u2581"},
}
PROMPT_TOKENS = 100_000
MESSAGE_WORDS = 400
MEASURED_TURNS = 200
TIMING = """[curve.terms]
step_ms = 1.0
prefill_token_ms = 0.0
attention_million_ms = 0.0
context_token_ms = 0.0
"""


def write_model(source, folder, normalizer):
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("*.safetensors"))
    changes = {"config.json": {"max_position_embeddings": 1 << 20}, "tokenizer.json": {"normalizer": normalizer}}
    for name, change in changes.items():
        path = folder / name
        path.write_text(json.dumps(json.loads(path.read_text()) | change))


def conversation(session, num_messages):
    texts = (f"\u2192 {random_prompt(MESSAGE_WORDS, f'{session}/{number}')}" for number in range(num_messages))
    return [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(texts)]


def take_turn(cluster, messages):
    """Returns the prompt's tokens, and the CPU time that the gateway used in milliseconds."""
    # The ID of a process's CPU clock, as clock_getcpuclockid(3) computes it on Linux.
    clock = ~cluster.gateway.process.pid << 3 | 2
    body = {"model": cluster.model, "messages": messages, "max_tokens": 1}
    before = time.clock_gettime(clock)
    with post(f"{cluster.gateway.url}/v1/chat/completions", body) as response:
        tokens = json.load(response)["usage"]["prompt_tokens"]
    return tokens, (time.clock_gettime(clock) - before) * 1e3


def next_turn_ms(cluster, sessions, num_messages):
    """Returns the mean cost of turns that each add two new messages to one of `sessions`."""
    total_ms = 0
    for session in random.choices(sessions, k=MEASURED_TURNS):
        added = conversation(random.random(), 3)[1:]
        total_ms += take_turn(cluster, conversation(session, num_messages) + added)[1]
    return total_ms / MEASURED_TURNS


def measure(cluster, name, num_sessions):
    tokens_per_message = take_turn(cluster, conversation("sample", 101))[0] / 101
    num_messages = int(PROMPT_TOKENS / tokens_per_message) | 1
    tokens, first_ms = take_turn(cluster, conversation(0, num_messages))
    alone_ms = next_turn_ms(cluster, [0], num_messages)

    for session in range(1, num_sessions):
        take_turn(cluster, conversation(session, num_messages))
    among_ms = next_turn_ms(cluster, range(num_sessions), num_messages)

    times = [round(ms, 1) for ms in (first_ms, alone_ms, among_ms)]
    print_row(name, tokens, *times, round(among_ms / alone_ms, 2), cluster.gateway.memory_bytes() >> 20)


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--sessions", type=int, default=1000)
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "next-turn")
    source = Path(run(args.binary, "fetch", args.model).strip())

    print_machine()
    among = f"Among {args.sessions:,} sessions, ms"
    print_header("Normalizer", "Tokens", "First turn, ms", "Next turn alone, ms", among, "Ratio", "Memory, MiB")
    for name, normalizer in NORMALIZERS.items():
        with Cluster(args.binary) as cluster:
            model, timing = cluster.directory / "model", cluster.directory / "timing.toml"
            write_model(source, model, normalizer)
            timing.write_text(TIMING)

            engine = ["--engine", "simulated", "--model", model, "--timing", timing, "--kv-cache-memory-mib", 8192]
            cluster.add_node("gateway", "--role", "gateway")
            cluster.add_node("router", "--role", "router")
            cluster.add_worker("worker", *engine, "--max-num-batched-tokens", 65536)
            cluster.wait_ready(1)
            measure(cluster, name, args.sessions)

    recorder.save()


if __name__ == "__main__":
    main()
