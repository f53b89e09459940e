"""Cold runs on an engine that no node controls, through the engine's own API."""

import itertools
import uuid
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from .engines import SERVED_NAME, Engine
from .sglang_connector import LOGPROB_TOLERANCE, OUTPUT, read_output

# Token IDs with their log probabilities.
Output = list[tuple[int, float]]


@dataclass(frozen=True)
class Weights:
    checkpoint: Path
    adapter: Path | None = None


class Oracle:
    """Loads the weights that a cold run needs, and remembers every run. Not thread-safe."""

    def __init__(self, engine: Engine, checkpoint: Path) -> None:
        self._engine = engine
        self._is_vllm = engine.kind == "vllm"
        self._loaded = Weights(checkpoint)
        self._runs: dict[tuple[Weights, tuple[int, ...]], Output] = {}

    def run(self, weights: Weights, prompt: list[int], num_tokens: int) -> Output:
        key = (weights, tuple(prompt))
        if len(self._runs.get(key, [])) < num_tokens:
            self._load(weights)
            self._runs[key] = self._generate(prompt, num_tokens)
        return self._runs.get(key, [])[:num_tokens]

    def find_mismatch(self, weights: Weights, prompt: list[int], output: Output) -> str | None:
        """Describes where a greedy output departs from a cold run."""
        cold = self.run(weights, prompt, len(output))
        context = list(prompt)

        for index, (token, logprob) in enumerate(output):
            cold_token, cold_logprob = cold[index]
            if not abs(logprob - cold_logprob) < LOGPROB_TOLERANCE:
                return f"position {len(context)} is {output[index]}, not {cold[index]}"

            context.append(token)
            if token != cold_token:
                # Rounding has broken a tie the other way.
                return self.find_mismatch(weights, context, output[index + 1 :])
        return None

    def assert_distinguishes(self, all_weights: Iterable[Weights], prompt: list[int]) -> None:
        runs = {weights: self.run(weights, prompt, 8) for weights in all_weights}
        for first, second in itertools.combinations(runs, 2):
            assert self.find_mismatch(first, prompt, runs[second]), f"{second} passes for {first}"

    def _load(self, weights: Weights) -> None:
        if weights == self._loaded:
            return

        prefix = "/v1" if self._is_vllm else ""
        if adapter := self._loaded.adapter:
            self._post(f"{prefix}/unload_lora_adapter", lora_name=adapter.name)
        if weights.checkpoint != self._loaded.checkpoint:
            self._load_checkpoint(str(weights.checkpoint))
        if adapter := weights.adapter:
            self._post(
                f"{prefix}/load_lora_adapter", lora_name=adapter.name, lora_path=str(adapter)
            )
        self._loaded = weights

    def _load_checkpoint(self, path: str) -> None:
        if self._is_vllm:
            self._post("/collective_rpc", method="reload_weights", kwargs={"weights_path": path})
        else:
            # A flush can fail just after a request, and the cache salts make it unnecessary.
            self._post("/update_weights_from_disk", model_path=path, flush_cache=False)

    def _generate(self, prompt: list[int], num_tokens: int) -> Output:
        adapter = self._loaded.adapter and self._loaded.adapter.name
        salt = uuid.uuid4().hex
        if self._is_vllm:
            completion = self._engine.complete(
                prompt,
                model=adapter or SERVED_NAME,
                max_tokens=num_tokens,
                cache_salt=salt,
                **OUTPUT,
            )
            return list(zip(*read_output(completion), strict=True))

        request = {
            "input_ids": prompt,
            "sampling_params": {"max_new_tokens": num_tokens, "temperature": 0, "ignore_eos": True},
            "lora_path": adapter,
            "cache_salt": salt,
            "return_logprob": True,
        }
        entries = self._engine.post("/generate", request)["meta_info"]["output_token_logprobs"]
        return [(token, logprob) for logprob, token, *_ in entries]

    def _post(self, path: str, **body: object) -> None:
        self._engine.request(path, body).read()
