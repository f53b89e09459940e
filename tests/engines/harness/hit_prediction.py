"""Compares the cache hits that the router predicts with those that vLLM reports."""

import json
import random
from collections.abc import Iterator
from dataclasses import dataclass, field

import msgspec
import zmq

from .client import Completion, Headers
from .engines import Vllm
from .node import Node
from .paths import ROOT

RECORDINGS = ROOT / "kv/tests/recordings"
NUM_REQUESTS = 100
NUM_RECORDED = 40
# These take one byte each in a recording.
TOKENS = range(3, 128)
OUTPUT_TOKEN = 100
MAX_PROMPT_TOKENS = 900


@dataclass
class Request:
    prompt: list[int]
    max_tokens: int


@dataclass
class Outcome:
    prompt: list[int]
    cached_tokens: int
    predicted_tokens: int
    offloaded_tokens: int
    """The part of `predicted_tokens` that is not on the device."""
    batches: list[bytes] = field(default_factory=list)
    """The KV events up to the next request, if they are recorded."""


def mixed_requests(block_size: int) -> Iterator[Request]:
    """Yields new prompts, repeats, next turns and partial overlaps, some of whole blocks."""
    rng = random.Random(0)
    history: list[Request] = []
    for _ in range(NUM_REQUESTS):
        earlier = rng.choice(history[-8:]) if history else Request([], 0)
        kind = rng.choices(["new", "repeat", "extend", "overlap"], [1, 2, 3, 3])[0]
        suffix = rng.choices(TOKENS, k=rng.randrange(20, 200))
        prompt = {
            "new": [],
            "repeat": earlier.prompt,
            "extend": earlier.prompt + [OUTPUT_TOKEN] * earlier.max_tokens + suffix,
            "overlap": earlier.prompt[: len(earlier.prompt) * rng.choice([2, 3]) // 4] + suffix,
        }[kind]
        if not 200 <= len(prompt) <= MAX_PROMPT_TOKENS:
            prompt = rng.choices(TOKENS, k=rng.randrange(300, 600))
        if rng.random() < 0.1:
            prompt = prompt[: len(prompt) // block_size * block_size]

        history.append(Request(prompt, rng.choice([3, 3, 3, 40])))
        yield history[-1]


def send(gateway: Node, request: Request, block_size: int, headers: Headers = None) -> Outcome:
    completion = gateway.complete(
        request.prompt,
        {"x-starling-receipt": "1", **(headers or {})},
        max_tokens=request.max_tokens,
        logit_bias={OUTPUT_TOKEN: 100},
    )
    device, offloaded = predicted_blocks(completion)

    # The last token is always computed.
    max_blocks = (len(request.prompt) - 1) // block_size
    total = min(device + offloaded, max_blocks)
    offloaded = max(total - device, 0)
    return Outcome(
        request.prompt, completion.cached_tokens, total * block_size, offloaded * block_size
    )


def predicted_blocks(completion: Completion) -> tuple[int, int]:
    """Returns the selected worker's hits on the device and in its offload tiers."""
    receipt = json.loads(completion.headers["x-starling-receipt"])[-1]
    candidate = receipt["candidates"][receipt["chosen"]]
    tiers = candidate["offloaded"] or {"host_blocks": 0, "disk_blocks": 0}
    return candidate["hit_blocks"], tiers["host_blocks"] + tiers["disk_blocks"]


def run_mixed_requests(gateway: Node, engine: Vllm, recording: str | None) -> list[Outcome]:
    """Sends the requests one by one. Saves the first ones under the name `recording`, if given."""
    outcomes = []
    with zmq.Context.instance().socket(zmq.SUB) as events:
        events.subscribe(b"")
        events.connect(f"tcp://127.0.0.1:{engine.events_port}")
        for request in mixed_requests(engine.block_size):
            outcomes.append(send(gateway, request, engine.block_size))
            while recording and len(outcomes) <= NUM_RECORDED and events.poll(100):
                outcomes[-1].batches.append(events.recv_multipart()[-1])

    if recording:
        rows = [(each.prompt, each.cached_tokens, each.batches) for each in outcomes[:NUM_RECORDED]]
        data = msgspec.msgpack.encode((engine.block_size, rows))
        (RECORDINGS / f"{recording}.msgpack").write_bytes(data)
    return outcomes


def check_predictions(outcomes: list[Outcome], max_excess: int = 0) -> None:
    """Requires 95% of the predictions to be exact, or at most `max_excess` tokens too high."""
    wrong = [
        (index, len(outcome.prompt), outcome.predicted_tokens, outcome.cached_tokens)
        for index, outcome in enumerate(outcomes)
        if not 0 <= outcome.predicted_tokens - outcome.cached_tokens <= max_excess
    ]
    num_hits = sum(outcome.cached_tokens > 0 for outcome in outcomes)
    num_offloaded = sum(outcome.offloaded_tokens > 0 for outcome in outcomes)
    print(f"{num_hits} hits, {num_offloaded} from offload tiers; wrong predictions: {wrong}")

    assert len(wrong) <= 0.05 * len(outcomes), f"(request, tokens, predicted, cached): {wrong}"
    assert 0.25 < num_hits / len(outcomes) < 0.9, "the requests must both hit and miss"
