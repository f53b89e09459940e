"""Request traces for the router comparison. A prompt is a list of segment IDs; equal IDs stand for equal text."""

import functools
import itertools
import json
import random
from typing import NamedTuple

# Mooncake's segments have 512 tokens. All lengths are divided by four, so that two cores can replay a trace.
SCALE = 4
SEGMENT_TOKENS = 512 // SCALE
MEAN_OUTPUT_TOKENS = 90


class TraceEntry(NamedTuple):
    segments: list
    prompt_tokens: int
    output_tokens: int


class TimedRequest(NamedTuple):
    arrival_seconds: float
    prompt: str
    max_tokens: int


def mooncake(path):
    with open(path) as lines:
        for entry in map(json.loads, lines):
            lengths = max(entry["input_length"] // SCALE, 2), max(entry["output_length"] // SCALE, 1)
            yield TraceEntry(entry["hash_ids"], *lengths)


def synthetic_entry(segments, rng):
    return TraceEntry(segments, len(segments) * SEGMENT_TOKENS, 1 + int(rng.expovariate(1 / MEAN_OUTPUT_TOKENS)))


def multi_turn():
    """150 interleaved conversations of about five turns, which share three system prompts of 1,024 tokens."""
    rng = random.Random(0)
    ids = itertools.count()
    system_prompts = [list(itertools.islice(ids, 8)) for _ in range(3)]
    histories = [None] * 150
    while True:
        index = rng.randrange(len(histories))
        if histories[index] is None or rng.random() < 0.2:
            histories[index] = rng.choice(system_prompts) + list(itertools.islice(ids, rng.randint(2, 20)))
        histories[index] = histories[index] + list(itertools.islice(ids, rng.randint(1, 8)))
        yield synthetic_entry(histories[index], rng)


def shared_documents():
    """Unique questions about 200 documents of 6,144 tokens, whose popularity follows Zipf's law."""
    rng = random.Random(0)
    ids = itertools.count()
    documents = [list(itertools.islice(ids, 48)) for _ in range(200)]
    weights = [1 / rank for rank in range(1, len(documents) + 1)]
    while True:
        (document,) = rng.choices(documents, weights)
        yield synthetic_entry(document + list(itertools.islice(ids, rng.randint(1, 10))), rng)


SYNTHETIC = {"multi-turn": multi_turn, "shared-documents": shared_documents}


def poisson_requests(trace, words, rate, num_requests, seed):
    """Returns the first requests of a synthetic or Mooncake trace. Each of `words` must be a single token."""

    @functools.cache
    def segment_words(segment):
        return random.Random(segment).choices(words, k=SEGMENT_TOKENS)

    rng = random.Random(seed)
    entries = SYNTHETIC[trace]() if trace in SYNTHETIC else mooncake(trace)
    arrival_seconds = 0.0
    requests = []
    for entry in itertools.islice(entries, num_requests):
        arrival_seconds += rng.expovariate(rate)
        prompt = itertools.islice(itertools.chain(*map(segment_words, entry.segments)), entry.prompt_tokens)
        requests.append(TimedRequest(arrival_seconds, " ".join(["", *prompt]), entry.output_tokens))
    return requests
