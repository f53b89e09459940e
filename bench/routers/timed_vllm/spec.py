"""What the benchmark and its vLLM processes agree on. Standard library only."""

import json
import os
from dataclasses import asdict, dataclass
from typing import NamedTuple

MODEL = "mock"
OUTPUT_WORD = "and"
BLOCK_SIZE = 32
HIDDEN_SIZE = 32
# Keys and values of one layer with one head, in bfloat16.
PAGE_BYTES = BLOCK_SIZE * 2 * HIDDEN_SIZE * 2
VARIABLE = "TIMED_VLLM"


@dataclass(frozen=True)
class Timing:
    """The duration of a step is the sum of the first five terms. All are in milliseconds."""

    step_ms: float
    prefill_token_ms: float
    attention_million_ms: float
    decode_sequence_ms: float
    context_token_ms: float
    # The time for which one block occupies PCIe, in one direction.
    copy_block_ms: float


@dataclass(frozen=True)
class EngineSpec:
    timing: Timing
    output_token: int
    # The engine keeps its `Counters` in this file, as an array of doubles.
    counters_path: str

    def to_environment(self):
        return {VARIABLE: json.dumps(asdict(self))}

    @classmethod
    def from_environment(cls):
        fields = json.loads(os.environ[VARIABLE])
        return cls(**fields | {"timing": Timing(**fields["timing"])})


class Counters(NamedTuple):
    prefill_tokens: float = 0
    checked_hits: float = 0
    wrong_hits: float = 0
    preemptions: float = 0


def completion_body(prompt, max_tokens):
    return {"model": MODEL, "prompt": prompt, "max_tokens": max_tokens, "stream": True}
