"""A vLLM worker (`--worker-cls`) that waits as long as a GPU would compute, and checks every cache hit.

The KV cache is real. Each token's slot holds a checksum of the sequence up to that token, so a block that any tier or
peer delivers to the wrong place differs from what the prompt predicts.
"""

import threading
import time

import numpy as np
import torch
from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group
from vllm.v1.outputs import AsyncModelRunnerOutput, KVConnectorOutput, LogprobsLists, ModelRunnerOutput
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.gpu.kv_connector import _merge_transfer_results

from routers.timed_vllm.spec import BLOCK_SIZE, Counters, EngineSpec

NUM_LOGPROBS = 20
# vLLM schedules ahead of the output, and so a little beyond `max_tokens`.
EXTRA_TOKENS = 2
# An executor may wait for outputs on another thread.
CONNECTOR_LOCK = threading.Lock()


class Sequence:
    def __init__(self, request, output_token):
        num_output_tokens = request.sampling_params.max_tokens + EXTRA_TOKENS
        tokens = np.array(request.prefill_token_ids + [output_token] * num_output_tokens)
        self.checksums = np.cumsum((tokens + 1) * np.arange(1, len(tokens) + 1) ** 2)
        self.block_ids = list(request.block_ids[0])
        self.num_prompt_tokens = len(request.prefill_token_ids)
        self.num_computed_tokens = request.num_computed_tokens
        self.wants_logprobs = request.sampling_params.logprobs is not None

    def read(self, slots):
        return slots[self.block_ids].ravel()[: self.num_computed_tokens]

    def is_intact(self, slots):
        return np.array_equal(self.read(slots), self.checksums[: self.num_computed_tokens])

    def compute(self, slots, num_tokens):
        start = self.num_computed_tokens
        self.num_computed_tokens += num_tokens
        if num_tokens == 1:
            slots[self.block_ids[start // BLOCK_SIZE], start % BLOCK_SIZE] = self.checksums[start]
            return

        blocks, offsets = np.divmod(np.arange(start, self.num_computed_tokens), BLOCK_SIZE)
        slots[np.array(self.block_ids)[blocks], offsets] = self.checksums[start : self.num_computed_tokens]


def poll_transfers(output):
    """Adds the copies that ended during a step to its output, as vLLM does on a GPU but not on a CPU."""
    if has_kv_transfer_group() and (connector := get_kv_transfer_group()).supports_transfer_polling:
        results = connector.get_transfer_results(set())
        polled = KVConnectorOutput(results.finished_sending, results.finished_recving)
        if not polled.is_empty():
            polled.kv_connector_worker_meta = connector.build_connector_worker_meta()
            _merge_transfer_results(output, polled)


class RunningStep(AsyncModelRunnerOutput):
    """Lets the scheduler prepare the next step meanwhile, as a GPU does."""

    def __init__(self, output, ends_at):
        self.output = output
        self.ends_at = ends_at

    def get_output(self):
        time.sleep(max(self.ends_at - time.monotonic(), 0))
        with CONNECTOR_LOCK:
            poll_transfers(self.output.kv_connector_output)
        return self.output

    def get_kv_connector_output(self):
        return self.output.kv_connector_output


class TimedWorker(CPUWorker):
    def compile_or_warm_up_model(self):
        self.spec = EngineSpec.from_environment()
        self.counters = np.asarray(np.memmap(self.spec.counters_path, float, "w+", shape=len(Counters._fields)))
        (cache,) = self.model_runner.kv_caches
        self.slots = cache.view(len(cache), -1).view(torch.int64).numpy()[:, :BLOCK_SIZE]
        self.sequences = {}
        self.step = RunningStep(None, 0)

        self.vllm_config.kernel_config.enable_jit_warmup = False
        return super().compile_or_warm_up_model()

    def execute_model(self, scheduled):
        with CONNECTOR_LOCK:
            return self.start_step(scheduled)

    def start_step(self, scheduled):
        connector = self.model_runner.kv_connector
        self.update_sequences(scheduled)
        if not scheduled.total_num_scheduled_tokens:
            return connector.no_forward(scheduled)

        connector.pre_forward(scheduled)
        seconds = self.run_forward(scheduled)
        connector.finish_forward()

        batch = [self.sequences[name] for name in scheduled.num_scheduled_tokens]
        token = self.spec.output_token
        output = ModelRunnerOutput(
            list(scheduled.num_scheduled_tokens),
            [[token] if each.num_computed_tokens >= each.num_prompt_tokens else [] for each in batch],
            self.compute_logprobs(batch) if any(each.wants_logprobs for each in batch) else None,
            kv_connector_output=connector.post_forward(scheduled.finished_req_ids),
        )

        starts_at = max(time.monotonic(), self.step.ends_at)
        self.step = RunningStep(output, starts_at + seconds)
        return None

    def sample_tokens(self, _grammar_output):
        return self.step

    def update_sequences(self, scheduled):
        preempted = scheduled.preempted_req_ids or set()
        for name in scheduled.finished_req_ids | preempted:
            self.sequences.pop(name, None)
        if preempted:
            self.counters += Counters(preemptions=len(preempted))

        for request in scheduled.scheduled_new_reqs:
            self.sequences[request.req_id] = Sequence(request, self.spec.output_token)

        cached = scheduled.scheduled_cached_reqs
        for name, block_ids, num_tokens in zip(cached.req_ids, cached.new_block_ids, cached.num_computed_tokens):
            self.sequences[name].block_ids += block_ids[0] if block_ids else []
            self.sequences[name].num_computed_tokens = num_tokens

    def run_forward(self, scheduled):
        """Writes the step's slots, and returns how long the step takes in seconds."""
        timing = self.spec.timing
        admitted = {request.req_id for request in scheduled.scheduled_new_reqs}
        milliseconds = timing.step_ms

        # In this order, because a hit may be on blocks that an earlier request writes in the same step.
        for name, num_tokens in scheduled.num_scheduled_tokens.items():
            sequence = self.sequences[name]
            start = sequence.num_computed_tokens
            if name in admitted and start:
                self.counters += Counters(checked_hits=1, wrong_hits=not sequence.is_intact(self.slots))
            sequence.compute(self.slots, num_tokens)

            if num_tokens == 1:
                milliseconds += timing.decode_sequence_ms + timing.context_token_ms * start
            else:
                million_pairs = num_tokens * (start + num_tokens / 2) / 1e6
                milliseconds += timing.prefill_token_ms * num_tokens + timing.attention_million_ms * million_pairs
                self.counters += Counters(prefill_tokens=num_tokens)
        return milliseconds / 1e3

    def compute_logprobs(self, batch):
        """They depend on the contents of the cache, which the self-check of Starling's connector requires."""
        generators = (np.random.default_rng(int(each.read(self.slots).sum()) % 2**63) for each in batch)
        values = np.array([-generator.random(NUM_LOGPROBS, np.float32).cumsum() for generator in generators])

        # The sampled token comes first, and is also the most likely one.
        token = self.spec.output_token
        token_ids = np.tile(np.int32([token, *range(token, token + NUM_LOGPROBS)]), (len(batch), 1))
        return LogprobsLists(token_ids, np.hstack([values[:, :1], values]), np.ones(len(batch), np.int32))
