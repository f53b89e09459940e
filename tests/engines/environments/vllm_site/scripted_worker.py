"""A vLLM worker (`--worker-cls`) that generates scripted tokens instead of running the model.

The token in a request's `logit_bias` numbers its files in `$SCRIPT_DIR`:

- `N.json` has the output tokens.
- `N.hang`, if present, has the number of tokens after which the next request hangs.
- `N.jsonl` gets the prompt and sampling parameters of each request. The first prompt shows where
  the output of a resumed request begins.

Needs `--no-async-scheduling`. Grammars are recorded, but not enforced.
"""

import asyncio
import json
import os
import time
from pathlib import Path
from typing import Any

import msgspec
from vllm import SamplingParams
from vllm.v1.engine import async_llm
from vllm.v1.outputs import ModelRunnerOutput
from vllm.v1.structured_output.request import StructuredOutputRequest
from vllm.v1.worker.cpu_worker import CPUWorker

STEP_S = 0.001
UNSCRIPTED_TOKEN = 1200


def install() -> None:
    """Call before vLLM forks its engine."""
    StructuredOutputRequest.from_sampling_params = staticmethod(lambda *_, **__: None)
    SamplingParams._validate_structured_outputs = lambda *_, **__: None
    async_llm.RequestOutputCollector = UnmergedCollector


class UnmergedCollector(async_llm.RequestOutputCollector):  # type: ignore[misc]
    """A busy server merges deltas, which changes what some of its parsers return."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.queue: asyncio.Queue[Any] = asyncio.Queue()
        self.put = self.queue.put_nowait

    async def get(self) -> Any:
        output = await self.queue.get()
        if isinstance(output, Exception):
            raise output
        return output


class Sequence:
    def __init__(self, request: Any) -> None:
        prompt = list(request.prompt_token_ids)
        params = request.sampling_params
        self.num_uncomputed = len(prompt) - request.num_computed_tokens
        self.output = [UNSCRIPTED_TOKEN] * params.max_tokens
        if not params.logit_bias:
            return

        script = Path(os.environ["SCRIPT_DIR"], f"{min(params.logit_bias)}.json")
        with script.with_suffix(".jsonl").open("ab+") as log:
            log.write(msgspec.json.encode({"prompt": prompt, "params": params}) + b"\n")
            log.seek(0)
            original = json.loads(log.readline())["prompt"]

        is_resumed = prompt[: len(original)] == original
        self.output = json.loads(script.read_text())[is_resumed * (len(prompt) - len(original)) :]
        if (hang := script.with_suffix(".hang")).exists():
            del self.output[int(hang.read_text()) :]
            hang.unlink()

    def compute(self, num_tokens: int) -> list[int]:
        self.num_uncomputed -= num_tokens
        return [self.output.pop(0)] if self.num_uncomputed <= 0 and self.output else []


class ScriptedWorker(CPUWorker):  # type: ignore[misc]
    def compile_or_warm_up_model(self) -> Any:
        self.sequences: dict[str, Sequence] = {}
        self.vllm_config.kernel_config.enable_jit_warmup = False
        return super().compile_or_warm_up_model()

    def execute_model(self, scheduled: Any) -> Any:
        for name in scheduled.finished_req_ids:
            self.sequences.pop(name, None)
        for request in scheduled.scheduled_new_reqs:
            self.sequences[request.req_id] = Sequence(request)

        counts = scheduled.num_scheduled_tokens
        time.sleep(STEP_S)
        return ModelRunnerOutput(
            req_ids=list(counts),
            sampled_token_ids=[self.sequences[name].compute(counts[name]) for name in counts],
        )
