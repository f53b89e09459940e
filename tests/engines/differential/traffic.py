"""The requests of one seed."""

import random
from dataclasses import dataclass

from .settings import DeploymentSettings
from .tokens import NUM_PLAIN_TOKENS, generate

# The router transfers KV blocks only for this many tokens.
MIN_TRANSFER_TOKENS = 256
MAX_SUFFIX_TOKENS = 36


@dataclass
class RequestPlan:
    prompt: list[int]
    salt: str
    # Index of the worker that generates the output, unless the seed lets the router choose.
    worker: int
    max_tokens: int = 1
    n: int = 1
    # Engine steps before the request arrives. None waits until the engines are idle.
    delay: int | None = 0
    # Engine steps until the client disconnects.
    abort_after: int | None = None

    def __str__(self) -> str:
        return str({**vars(self), "prompt": f"{len(self.prompt)} tokens"})


class TrafficGenerator:
    def __init__(self, seed: int, rng: random.Random, settings: DeploymentSettings) -> None:
        self._rng = rng
        self._seed = seed
        self._block_size = settings.model.alignment
        self._workers = [index for index, role in enumerate(settings.roles) if role != "prefill"]
        self._is_long = rng.random() < (0.5 if "prefill" in settings.roles else 0.15)

    def requests(self, max_output_tokens: int) -> list[RequestPlan]:
        """Returns requests that repeat, extend or branch off each other's sequences."""
        rng = self._rng
        num_tokens = rng.randint(20, 90) + self._is_long * MIN_TRANSFER_TOKENS
        sequences = [self._random_tokens(num_tokens)]
        favorite = rng.choice(self._workers)

        plans = []
        for _ in range(rng.randint(3, 5)):
            plan = RequestPlan(
                prompt=self._derive_prompt(rng.choice(sequences)),
                salt=f"{self._seed} {rng.random() < 0.1}",
                worker=favorite if rng.random() < 0.8 else rng.choice(self._workers),
                max_tokens=rng.choice([1, rng.randint(2, 6), rng.randint(7, max_output_tokens)]),
                n=rng.choice([1, 1, 1, 1, 2, 3]),
                delay=rng.choice([0, 0, 0, 1, 2, 3, 8, None]),
                abort_after=rng.choice([0, 1, 2, 3, 5, 10]) if rng.random() < 0.15 else None,
            )
            plans.append(plan)
            sequences += [plan.prompt, plan.prompt + generate(plan.prompt, plan.max_tokens)]
        return plans

    def follow_up(self, plan: RequestPlan) -> RequestPlan:
        """Returns a request that loads blocks of `plan`'s prompt or output, here or from a peer."""
        rng = self._rng
        sequence = plan.prompt + generate(plan.prompt, plan.max_tokens)
        return RequestPlan(
            prompt=rng.choice([sequence, self._derive_prompt(sequence)]),
            salt=plan.salt,
            worker=rng.choice([plan.worker, rng.choice(self._workers)]),
            max_tokens=rng.randint(1, 2),
            delay=rng.choice([0, 0, 1]),
            abort_after=rng.randint(0, 2) if rng.random() < 0.1 else None,
        )

    def _derive_prompt(self, sequence: list[int]) -> list[int]:
        rng = self._rng
        if rng.random() < 0.25:
            return sequence

        prefix = sequence[: len(sequence) - rng.choice([0, rng.randrange(len(sequence) // 2 + 1)])]
        prompt = prefix + self._random_tokens(rng.randint(1, MAX_SUFFIX_TOKENS))
        # Most mistakes show next to a block boundary.
        boundary = len(prompt) // self._block_size * self._block_size
        if boundary and rng.random() < 0.4:
            return prompt[: boundary + rng.randint(-1, 2)]
        return prompt

    def _random_tokens(self, count: int) -> list[int]:
        return self._rng.choices(range(NUM_PLAIN_TOKENS), k=count)
