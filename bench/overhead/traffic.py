"""The requests of the rows. Each depends only on its number, so both sides get the same."""

import json
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from overhead.connection import Request, count_tokens
from overhead.models import TOOL, ScriptedOutput
from routers.timed_vllm.spec import EMBEDDING_SIZE, MODEL

FILLER_TOKENS = 8_000
TURN_TOKENS = 1_000
TOOLS = [
    {
        "type": "function",
        "function": {
            "name": TOOL,
            "description": "Writes a file",
            "parameters": {"type": "object", "properties": {"text": {"type": "string"}}},
        },
    }
]


class Words:
    """Random text with one token per word."""

    def __init__(self, vocabulary: list[str]) -> None:
        self.vocabulary = vocabulary
        self.recurring: dict[tuple[str, int], str] = {}

    def draw(self, seed: str, count: int) -> str:
        return " ".join(random.Random(seed).choices(self.vocabulary, k=count))

    def recall(self, seed: str, count: int) -> str:
        if (seed, count) not in self.recurring:
            self.recurring[seed, count] = self.draw(seed, count)
        return self.recurring[seed, count]


def encode(**fields: Any) -> bytes:
    return json.dumps({"model": MODEL, **fields}).encode()


def chat(prompt: str, max_tokens: int) -> Request:
    messages = [{"role": "user", "content": prompt}]
    return Request(
        "/v1/chat/completions",
        encode(messages=messages, max_tokens=max_tokens, stream=True),
        lambda body: count_tokens(body) == max_tokens and b'"length"' in body,
    )


def fillers(num_tokens: int) -> Iterator[Request]:
    """Yields prompts that fill a cache. They are token IDs, which cost the least CPU time."""
    body = encode(prompt=[0, 0] + [500] * (FILLER_TOKENS - 2), max_tokens=1)
    for index in range(-(-num_tokens // FILLER_TOKENS)):
        unique = body.replace(b"[0, 0", b"[%d, %d" % divmod(index + 100_000, 1_000), 1)
        yield Request("/v1/completions", unique, lambda body: b'"length"' in body)


class Traffic:
    # What the model generates, unless it repeats one word up to the token limit.
    scripted_output: ScriptedOutput | None = None

    def request(self, words: Words, index: int) -> Request:
        raise NotImplementedError

    def primers(self, words: Words) -> Iterator[Request]:
        """Yields requests that put the recurring prefixes in the cache."""
        return iter(())

    def has_recurring_prefixes(self) -> bool:
        return False

    def output_tokens(self) -> int:
        """Returns the mean length of an output."""
        return 0


@dataclass
class Chats(Traffic):
    num_prompt_tokens: int
    num_output_tokens: int
    # Requests repeat this many prompts. With 0, each prompt is new.
    num_prompts: int = 0

    def request(self, words: Words, index: int) -> Request:
        rng = random.Random(index)
        prompt = self.prompt(words, rng.randrange(self.num_prompts) if self.num_prompts else index)
        # Requests of one length would finish in waves.
        return chat(prompt, round(self.num_output_tokens * rng.uniform(0.75, 1.25)))

    def prompt(self, words: Words, index: int) -> str:
        return words.draw(f"prompt {index}", self.num_prompt_tokens)

    def primers(self, words: Words) -> Iterator[Request]:
        return (chat(self.prompt(words, index), 1) for index in range(self.num_prompts))

    def has_recurring_prefixes(self) -> bool:
        return self.num_prompts > 0

    def output_tokens(self) -> int:
        return self.num_output_tokens


@dataclass
class AgentTurns(Traffic):
    """Chats with tools, each of which adds a new message to one of the long histories."""

    num_histories: int
    num_history_tokens: int
    num_new_tokens: int
    num_output_tokens: int

    def __post_init__(self) -> None:
        self.scripted_output = ScriptedOutput(self.num_output_tokens)

    def request(self, words: Words, index: int) -> Request:
        assert self.scripted_output
        body = self.encode_turn(words, index, max_tokens=8 * self.num_output_tokens)
        return Request("/v1/chat/completions", body, self.scripted_output.matches)

    def primers(self, words: Words) -> Iterator[Request]:
        for index in range(-self.num_histories, 0):
            body = self.encode_turn(words, index, max_tokens=1)
            yield Request("/v1/chat/completions", body, lambda body: b'"length"' in body)

    def has_recurring_prefixes(self) -> bool:
        return True

    def encode_turn(self, words: Words, index: int, max_tokens: int) -> bytes:
        history = index % self.num_histories
        texts = [
            words.recall(f"history {history} {turn}", TURN_TOKENS)
            for turn in range(self.num_history_tokens // TURN_TOKENS // 2 * 2)
        ]
        texts.append(words.draw(f"task {index}", self.num_new_tokens))
        messages = [
            {"role": "assistant" if turn % 2 else "user", "content": text}
            for turn, text in enumerate(texts)
        ]
        return encode(messages=messages, tools=TOOLS, max_tokens=max_tokens, stream=True)

    def output_tokens(self) -> int:
        return self.num_output_tokens


@dataclass
class Embeddings(Traffic):
    num_tokens: int

    def request(self, words: Words, index: int) -> Request:
        body = encode(input=words.draw(f"document {index}", self.num_tokens))
        return Request("/v1/embeddings", body, self.accepts)

    @staticmethod
    def accepts(body: bytes) -> bool:
        return b'"embedding"' in body and body.count(b",") >= EMBEDDING_SIZE
