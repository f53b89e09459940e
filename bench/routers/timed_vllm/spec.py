"""What the benchmark and its vLLM processes agree on. Standard library only."""

import array
import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

MODEL = "mock"
OUTPUT_WORD = "and"
BLOCK_SIZE = 32
HIDDEN_SIZE = 32
# Keys and values of one layer with one head, in bfloat16.
PAGE_BYTES = BLOCK_SIZE * 2 * HIDDEN_SIZE * 2
EMBEDDING_SIZE = 1_024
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

    def sequence_ms(self, start, num_tokens):
        """Returns what a sequence adds to a step, if it computes `num_tokens` from position `start`."""
        if num_tokens == 1:
            return self.decode_sequence_ms + self.context_token_ms * start
        million_pairs = num_tokens * (start + num_tokens / 2) / 1e6
        return self.prefill_token_ms * num_tokens + self.attention_million_ms * million_pairs


@dataclass(frozen=True)
class EngineSpec:
    timing: Timing
    output_token: int
    # The engine keeps its `Counters` in this file, as an array of doubles.
    counters_path: str
    # The output of each request whose token limit allows it. Only a resumed prompt may contain its first token.
    script: list[int] | None = None
    # Steps take no time while this file exists.
    fast_forward_path: str = ""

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

    @classmethod
    def read(cls, path):
        return cls(*array.array("d", Path(path).read_bytes()))


def completion_body(prompt, max_tokens):
    return {"model": MODEL, "prompt": prompt, "max_tokens": max_tokens, "stream": True}
