"""TTFT of a conversation's next turn at 100,000 tokens: through Starling, and from vLLM's chat API.

The engine runs no model, so the time is rendering, hashing and transport. Any prefill would bring
the ratio closer to 1. Run with the interpreter of `scripts/venv.sh`, after `make test-engines`.
"""

import random
import time
from statistics import median
from typing import Any

from harness import Client, Cluster
from harness.client import Stream
from harness.model_families import DeepSeekV4, Family, Reasoning
from harness.paths import ROOT

NUM_TOKENS = 100_000
NUM_TURNS = 15
WORDS = (ROOT / "README.md").read_text().split()


def next_turn(rng: random.Random) -> list[dict[str, str]]:
    roles = ["assistant", "user"]
    return [{"role": role, "content": " ".join(rng.choices(WORDS, k=100))} for role in roles]


def measure_ttft(client: Client, messages: list[Any]) -> float:
    body = {"model": client.model, "messages": messages, "max_tokens": 2, "stream": True}
    start = time.perf_counter()
    stream = Stream(client.request("/v1/chat/completions", body))
    deltas = (chunk["choices"][0]["delta"] for chunk in stream)
    next(delta for delta in deltas if delta.get("content") or delta.get("reasoning"))
    ttft = time.perf_counter() - start

    stream.finish()
    return ttft


def compare(cluster: Cluster, family: Family) -> None:
    engine = family.engine
    events = f"tcp://127.0.0.1:{engine.events_port}"
    node = cluster.up("--engine-url", engine.url, "--kv-events-endpoint", events)
    rng = random.Random(0)
    messages = next_turn(rng)[1:]
    while engine.post("/tokenize", {"messages": messages})["count"] < NUM_TOKENS:
        messages += [message for _ in range(10) for message in next_turn(rng)]

    times: dict[Client, list[float]] = {engine: [], node: []}
    for _ in range(1 + NUM_TURNS):
        for client, samples in times.items():
            messages += next_turn(rng)
            samples.append(measure_ttft(client, messages))

    direct, ours = (1e3 * median(samples[1:]) for samples in times.values())
    name = type(family).__name__
    print(f"{name}: direct {direct:.0f} ms, Starling {ours:.0f} ms, ratio {ours / direct:.2f}")


if __name__ == "__main__":
    for family in (DeepSeekV4, Reasoning):
        with Cluster() as cluster:
            compare(cluster, family(cluster))
