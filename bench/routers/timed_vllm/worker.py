"""A vLLM worker (`--worker-cls`) that waits as long as a GPU would compute, and checks every cache hit.

The KV cache is real. Each token's slot holds a checksum of the sequence up to that token, so a block that any tier or
peer delivers to the wrong place differs from what the prompt predicts.
"""

import threading

import numpy as np
import torch
from vllm.distributed.kv_transfer import get_kv_transfer_group, has_kv_transfer_group
from vllm.v1.outputs import AsyncModelRunnerOutput, KVConnectorOutput, LogprobsLists, ModelRunnerOutput
from vllm.v1.worker.cpu_worker import CPUWorker
from vllm.v1.worker.gpu.kv_connector import _merge_transfer_results

from routers.timed_vllm.device import Device, compute_checksums, delay_starling_jobs
from routers.timed_vllm.spec import EMBEDDING_SIZE, Counters

NUM_LOGPROBS = 20
# vLLM schedules ahead of the output, and so a little beyond `max_tokens`.
EXTRA_TOKENS = 2
# An executor may wait for outputs on another thread.
CONNECTOR_LOCK = threading.Lock()


class CacheGroup:
    """The slots of one KV cache group, which has one layer."""

    def __init__(self, index, layer, block_size):
        cache = layer.kv_cache
        self.block_size = block_size
        self.slots = cache.view(len(cache), -1).view(torch.int64).numpy()[:, : self.block_size]
        self.window = layer.sliding_window
        # Groups share their pages, so each writes other values.
        self.salt = index

    def first_needed(self, end):
        """Returns the first position to which the token at `end` attends."""
        return max(end - self.window + 1, 0) if self.window else 0

    def read(self, block_ids, end):
        first_block, offset = divmod(self.first_needed(end), self.block_size)
        return self.slots[block_ids[first_block:]].ravel()[offset : end - first_block * self.block_size] - self.salt

    def write(self, block_ids, checksums, start, end):
        if end - start == 1:
            self.slots[block_ids[start // self.block_size], start % self.block_size] = checksums[start] + self.salt
            return

        blocks, offsets = np.divmod(np.arange(start, end), self.block_size)
        self.slots[np.array(block_ids)[blocks], offsets] = checksums[start:end] + self.salt


def plan_output(request, spec):
    """Returns the tokens that a request will generate. A resumed request continues the script."""
    if request.sampling_params is None:
        return []

    prompt, script, max_tokens = request.prefill_token_ids, spec.script, request.sampling_params.max_tokens
    if not script or max_tokens < len(script):
        return [spec.output_token] * (max_tokens + EXTRA_TOKENS)

    tail = prompt[-len(script) :]
    num_generated = len(tail) - tail.index(script[0]) if script[0] in tail else 0
    return script[num_generated:] + [spec.output_token] * EXTRA_TOKENS


class Sequence:
    def __init__(self, request, spec, groups):
        self.tokens = request.prefill_token_ids + plan_output(request, spec)
        self.checksums = compute_checksums(self.tokens)
        self.tables = [(group, list(block_ids)) for group, block_ids in zip(groups, request.block_ids)]
        self.num_prompt_tokens = len(request.prefill_token_ids)
        self.num_computed_tokens = request.num_computed_tokens
        self.wants_logprobs = request.sampling_params is not None and request.sampling_params.logprobs is not None

    def read(self):
        return np.concatenate([group.read(block_ids, self.num_computed_tokens) for group, block_ids in self.tables])

    def is_intact(self):
        end = self.num_computed_tokens
        expected = [self.checksums[group.first_needed(end) : end] for group, _ in self.tables]
        return np.array_equal(self.read(), np.concatenate(expected))

    def compute(self, num_tokens):
        start = self.num_computed_tokens
        self.num_computed_tokens += num_tokens
        for group, block_ids in self.tables:
            group.write(block_ids, self.checksums, start, self.num_computed_tokens)

    def sample(self):
        position = self.num_computed_tokens
        return self.tokens[position : position + 1] if position >= self.num_prompt_tokens else []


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

    def __init__(self, output, end):
        self.output = output
        self.end = end

    def get_output(self):
        self.end.synchronize()
        with CONNECTOR_LOCK:
            poll_transfers(self.output.kv_connector_output)
        return self.output

    def get_kv_connector_output(self):
        return self.output.kv_connector_output


class TimedWorker(CPUWorker):
    def compile_or_warm_up_model(self):
        self.gpu = Device()
        self.sequences = {}
        self.step = None
        self.embedding = torch.randn(EMBEDDING_SIZE) / EMBEDDING_SIZE**0.5

        # An encoder's group has no cache.
        layers = self.vllm_config.compilation_config.static_forward_context
        groups = self.model_runner.kv_cache_config.kv_cache_groups if self.model_runner.kv_caches else []
        self.groups = [CacheGroup(index, layers[each.layer_names[0]], each.block_size) for index, each in enumerate(groups)]

        transfer = self.vllm_config.kv_transfer_config
        if transfer and transfer.kv_connector == "StarlingConnector":
            delay_starling_jobs()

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
        sequences_ms = self.run_forward(scheduled)
        connector.finish_forward()

        batch = [self.sequences[name] for name in scheduled.num_scheduled_tokens]
        output = ModelRunnerOutput(
            list(scheduled.num_scheduled_tokens),
            [each.sample() for each in batch],
            self.compute_logprobs(batch) if any(each.wants_logprobs for each in batch) else None,
            kv_connector_output=connector.post_forward(scheduled.finished_req_ids),
        )

        self.step = RunningStep(output, self.gpu.start_step(sequences_ms))
        if not self.model_runner.is_pooling_model:
            return None

        # vLLM samples nothing from a pooling model, whose prompts are not split.
        output.pooler_output = [self.embedding] * len(batch)
        return self.step

    def sample_tokens(self, _grammar_output):
        return self.step

    def update_sequences(self, scheduled):
        preempted = scheduled.preempted_req_ids or set()
        for name in scheduled.finished_req_ids | preempted:
            self.sequences.pop(name, None)
        if preempted:
            self.gpu.counters += Counters(preemptions=len(preempted))

        for request in scheduled.scheduled_new_reqs:
            self.sequences[request.req_id] = Sequence(request, self.gpu.spec, self.groups)

        cached = scheduled.scheduled_cached_reqs
        for name, block_ids, num_tokens in zip(cached.req_ids, cached.new_block_ids, cached.num_computed_tokens):
            sequence = self.sequences[name]
            sequence.num_computed_tokens = num_tokens
            if block_ids:
                for (_, table), added in zip(sequence.tables, block_ids):
                    table += added

    def run_forward(self, scheduled):
        """Writes the step's slots, and returns the milliseconds that its sequences add to it."""
        timing = self.gpu.spec.timing
        admitted = {request.req_id for request in scheduled.scheduled_new_reqs}
        milliseconds = 0

        # In this order, because a hit may be on blocks that an earlier request writes in the same step.
        for name, num_tokens in scheduled.num_scheduled_tokens.items():
            sequence = self.sequences[name]
            start = sequence.num_computed_tokens
            # The self-check of Starling's connector, which asks for log probabilities, loads wrong blocks on purpose.
            if name in admitted and start and not sequence.wants_logprobs:
                self.gpu.counters += Counters(checked_hits=1, wrong_hits=not sequence.is_intact())
            sequence.compute(num_tokens)

            milliseconds += timing.sequence_ms(start, num_tokens)
            if num_tokens > 1:
                self.gpu.counters += Counters(prefill_tokens=num_tokens)
        return milliseconds

    def compute_logprobs(self, batch):
        """They depend on the contents of the cache, which the self-check of Starling's connector requires."""
        generators = (np.random.default_rng(int(each.read().sum()) % 2**63) for each in batch)
        values = np.array([-generator.random(NUM_LOGPROBS, np.float32).cumsum() for generator in generators])

        # The sampled token comes first, and is also the most likely one.
        token = self.gpu.spec.output_token
        token_ids = np.tile(np.int32([token, *range(token, token + NUM_LOGPROBS)]), (len(batch), 1))
        return LogprobsLists(token_ids, np.hstack([values[:, :1], values]), np.ones(len(batch), np.int32))
