"""Concurrent requests that share a prefix which no worker has seen."""

import contextlib
import random
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from .client import Stream
from .kv_connector import Worker, random_prompt
from .node import Node
from .process import wait_until


class Traffic:
    """Each kind of traffic returns a sequence whose full blocks the worker must have saved."""

    def __init__(self, gateway: Node, worker: Worker, prefix_tokens: int) -> None:
        self._gateway = gateway
        self._worker = worker
        self._prefix_tokens = prefix_tokens
        self._rng = random.Random(0)

    def pair(self) -> list[int]:
        prompts = self._prompts(2)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda prompt: self._stream(prompt).finish(), prompts))
        return prompts[0]

    def choices(self) -> list[int]:
        [prompt] = self._prompts(1)
        self._stream(prompt, n=self._rng.randint(2, 4), temperature=1).finish()
        return prompt

    def prompt_list(self) -> list[int]:
        prompts = self._prompts(3)
        self._stream(prompts).finish()
        return prompts[0]

    def cancellation(self) -> list[int]:
        """Cancels three requests at random points of the prefill, and a fourth while it decodes."""
        prompts = self._prompts(4)

        def cancel(prompt: list[int], delay: float | None) -> None:
            with contextlib.closing(self._stream(prompt, max_tokens=100)) as stream:
                next(stream) if delay is None else time.sleep(delay)

        delays = [*(self._rng.uniform(0, 0.1) for _ in range(3)), None]
        with ThreadPoolExecutor() as pool:
            list(pool.map(cancel, prompts, delays))
        return prompts[-1]

    def preemption(self) -> list[int]:
        """Returns the request that ends last, with the output that it generated after resuming."""

        def overflow_cache() -> list[int] | None:
            before = self._worker.engine.metric("vllm:num_preemptions_total")
            prompts = self._prompts(7, suffix_tokens=56)
            choices = self._stream(prompts, max_tokens=48, return_token_ids=True).finish().choices
            if self._worker.engine.metric("vllm:num_preemptions_total") == before:
                return None

            last = choices[-1]["index"]
            chunks = [
                choice.get("token_ids") or [] for choice in choices if choice["index"] == last
            ]
            return prompts[last] + [token for chunk in chunks for token in chunk]

        return wait_until(overflow_cache, "a preemption")

    def _prompts(self, count: int, suffix_tokens: int = 8) -> list[list[int]]:
        prefix = random_prompt(self._rng.getrandbits(64), self._prefix_tokens)
        seeds = [self._rng.getrandbits(64) for _ in range(count)]
        return [prefix + random_prompt(seed, suffix_tokens) for seed in seeds]

    def _stream(self, prompt: Any, max_tokens: int = 2, **params: Any) -> Stream:
        pin = self._worker.node.pin
        return self._gateway.stream(prompt, pin, max_tokens=max_tokens, ignore_eos=True, **params)
