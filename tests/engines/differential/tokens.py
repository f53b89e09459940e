"""The oracle: the stand-in model's KV values and output are functions of the token prefix."""

import itertools
from collections.abc import Sequence

# Higher token IDs are special.
NUM_PLAIN_TOKENS = 256


def _extend(prefix_hash: int, token: int) -> int:
    return hash((prefix_hash, token)) & 0x7FFFFFFF


def prefix_hashes(tokens: Sequence[int], seed: int = 0) -> list[int]:
    """Returns one value for each position, which depends on all tokens up to that one."""
    return list(itertools.accumulate(tokens, _extend, initial=seed))[1:]


def generate(prompt: Sequence[int], count: int, variant: int = 0) -> list[int]:
    """Greedy sampling gives variant 0, and random sampling gives either 0 or 1."""
    output = []
    prefix_hash = prefix_hashes(prompt)[-1]
    for _ in range(count):
        output.append((prefix_hash >> 8 ^ variant) % NUM_PLAIN_TOKENS)
        prefix_hash = _extend(prefix_hash, output[-1])
    return output


def is_possible_output(prompt: list[int], output: list[int]) -> bool:
    """A sampled request may change its variant when it moves to another engine."""
    hashes = prefix_hashes(prompt + output)[len(prompt) - 1 :]
    pairs = zip(hashes, output, strict=False)
    return all((prefix_hash >> 8 ^ token) % NUM_PLAIN_TOKENS <= 1 for prefix_hash, token in pairs)
