"""`sglang` on a CPU, with a forward pass that is a timed wait and checks every cache hit.

As in `routers.timed_vllm.worker`, each token's slot holds a checksum of the sequence up to it.
SGLang spawns its processes, so importing this module makes the changes.
"""

import functools
import sys
from typing import Any

import numpy as np
import torch
from sglang.cli.main import main as main
from sglang.srt.layers.logits_processor import LogitsProcessorOutput
from sglang.srt.managers.scheduler import Scheduler
from sglang.srt.model_executor.model_runner import ModelRunner, ModelRunnerOutput

from routers.timed_vllm.device import Device, compute_checksums, delay_starling_jobs
from routers.timed_vllm.spec import Counters


class TimedModel:
    def __init__(self, runner: ModelRunner) -> None:
        self.gpu = Device()
        self.runner = runner
        # For each running request, the slot of each position.
        self.tables = runner.req_to_token_pool.req_to_token.numpy()

    @functools.cached_property
    def slots(self) -> np.ndarray:
        """Found at the first step, because Starling's connector moves the cache before it."""
        keys = self.runner.token_to_kv_pool.k_buffer[0]
        return keys.view(len(keys), -1).view(torch.int64).numpy()[:, 0]

    def prefill(self, batch: Any) -> float:
        """Writes the batch's slots, and returns the milliseconds that it adds to a step."""
        milliseconds = 0.0
        rows = batch.req_pool_indices.tolist()
        spans = zip(batch.reqs, rows, batch.prefix_lens, batch.extend_lens, strict=True)
        for request, row, start, num_tokens in spans:
            table = self.tables[row, : start + num_tokens]
            checksums = compute_checksums(request.full_untruncated_fill_ids[: len(table)])
            # The connector's self-check asks for log probabilities, and loads wrong pages.
            if start and not request.return_logprob:
                is_intact = np.array_equal(self.slots[table[:start]], checksums[:start])
                self.gpu.counters += Counters(checked_hits=1, wrong_hits=not is_intact)

            self.slots[table[start:]] = checksums[start:]
            milliseconds += self.gpu.spec.timing.sequence_ms(start, num_tokens)
        return milliseconds

    def decode(self, batch: Any) -> float:
        """Like `prefill`, for one token of each request."""
        rows, lengths = batch.req_pool_indices.numpy(), batch.seq_lens.numpy()
        previous = self.slots[self.tables[rows, lengths - 2]]
        added = (self.gpu.spec.output_token + 1) * lengths**2
        self.slots[self.tables[rows, lengths - 1]] = previous + added
        return float(self.gpu.spec.timing.sequence_ms(lengths - 1, 1).sum())

    def compute_logits(self, batch: Any) -> torch.Tensor:
        """They depend on the contents of the cache, which the self-check requires."""
        logits = torch.empty(batch.batch_size, self.runner.model_config.vocab_size)
        for index, (row, end) in enumerate(
            zip(batch.req_pool_indices, batch.seq_lens, strict=True)
        ):
            seed = int(self.slots[self.tables[row, :end]].sum()) % 2**63
            logits[index].normal_(generator=torch.Generator().manual_seed(seed))
        logits[:, self.gpu.spec.output_token] = logits.max(dim=1).values + 1
        return logits


timed_model = functools.cache(TimedModel)
run_batch, sample = Scheduler.run_batch, ModelRunner.sample


def run_timed_batch(scheduler: Scheduler, batch: Any, *arguments: Any, **options: Any) -> Any:
    """The scheduler waits for `copy_done` after it has launched the next batch, as on a GPU."""
    model = timed_model(scheduler.tp_worker.model_runner)
    milliseconds = model.decode(batch) if batch.forward_mode.is_decode() else model.prefill(batch)
    result = run_batch(scheduler, batch, *arguments, **options)
    result.copy_done = model.gpu.start_step(milliseconds)
    return result


def forward(runner: ModelRunner, batch: Any, **_options: Any) -> ModelRunnerOutput:
    has_logits = batch.return_logprob
    logits = timed_model(runner).compute_logits(batch) if has_logits else None
    return ModelRunnerOutput(LogitsProcessorOutput(next_token_logits=logits), can_run_graph=False)


def sample_output_token(runner: ModelRunner, logits: Any, batch: Any, **options: Any) -> Any:
    if batch.return_logprob:
        return sample(runner, logits, batch, **options)
    return torch.full([batch.batch_size], timed_model(runner).gpu.spec.output_token)


Scheduler.run_batch = run_timed_batch
ModelRunner.forward = forward
ModelRunner.sample = sample_output_token
if "StarlingLinker" in " ".join(sys.argv):
    delay_starling_jobs()
