"""PyTorch versions of the bookkeeping kernels that vLLM's standalone CPU model runner calls.

The CPU kernels of the `vllm` environment predate that runner. The arguments are those of
`vllm._cpu_ops`. `slots` maps each row of the batch to its request's row in the persistent tensors.
Speculative decoding is not covered, because the runner refuses it.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy
import torch
from torch import Tensor

__all__ = [
    "apply_logit_bias_cpu",
    "combine_sampled_and_draft_tokens_cpu",
    "compute_slot_mapping_cpu",
    "cpu_topk_topp_exact",
    "gather_block_table_cpu",
    "get_prompt_logprobs_token_ids_cpu",
    "gumbel_sample_cpu",
    "post_update_cpu",
    "prepare_mrope_positions_cpu",
    "prepare_pos_seq_lens_cpu",
    "prepare_prefill_inputs_cpu",
]


@dataclass
class Query:
    """One request's share of a step."""

    row: int
    slot: int
    # Where its tokens are in the flattened batch.
    span: slice

    def __len__(self) -> int:
        return self.span.stop - self.span.start

    def positions(self, num_computed: Tensor) -> Tensor:
        return torch.arange(len(self)) + num_computed[self.slot]


def queries(slots: Tensor, query_starts: Tensor) -> Iterator[Query]:
    starts = query_starts.tolist()
    for row, slot in enumerate(slots.tolist()):
        yield Query(row, slot, slice(starts[row], starts[row + 1]))


def gather_block_table_cpu(
    table: Tensor, output: Tensor, slots: Tensor, num_blocks: Tensor, _num_rows: int
) -> None:
    is_allocated = torch.arange(table.shape[1]) < num_blocks[slots, None]
    output[: len(slots)] = table[slots] * is_allocated


def get_prompt_logprobs_token_ids_cpu(
    num_tokens: int, query_starts: Tensor, slots: Tensor, num_computed: Tensor, token_ids: Tensor
) -> Tensor:
    targets = torch.zeros(num_tokens, dtype=torch.int64)
    for query in queries(slots, query_starts):
        targets[query.span] = token_ids[query.slot, query.positions(num_computed) + 1]
    return targets


def compute_slot_mapping_cpu(
    table: Tensor,
    output: Tensor,
    slots: Tensor,
    query_starts: Tensor,
    positions: Tensor,
    block_size: int,
    is_enabled: bool,
    padding: int,
) -> None:
    output.fill_(padding)
    if not is_enabled:
        return

    for query in queries(slots, query_starts):
        position = positions[query.span]
        block = table[query.slot, position // block_size].long()
        output[query.span] = block * block_size + position % block_size


def prepare_prefill_inputs_cpu(
    input_ids: Tensor,
    _next_tokens: Tensor,
    slots: Tensor,
    query_starts: Tensor,
    token_ids: Tensor,
    prefill_lens: Tensor,
    num_computed: Tensor,
) -> None:
    for query in queries(slots, query_starts):
        if num_computed[query.slot] < prefill_lens[query.slot]:
            input_ids[query.span] = token_ids[query.slot, query.positions(num_computed)]


def prepare_pos_seq_lens_cpu(
    slots: Tensor, query_starts: Tensor, num_computed: Tensor, positions: Tensor, seq_lens: Tensor
) -> None:
    seq_lens[len(slots) :] = 0
    for query in queries(slots, query_starts):
        positions[query.span] = query.positions(num_computed)
        seq_lens[query.row] = num_computed[query.slot] + len(query)


def prepare_mrope_positions_cpu(
    positions: Tensor,
    prefill_positions: Tensor,
    prefill_deltas: Tensor,
    slots: Tensor,
    query_starts: Tensor,
    prefill_lens: Tensor,
    num_computed: Tensor,
) -> None:
    """`prefill_positions` has a row for each dimension of each slot."""
    by_slot = prefill_positions.unflatten(0, (-1, len(positions)))
    for query in queries(slots, query_starts):
        indexes = query.positions(num_computed)
        if num_computed[query.slot] < prefill_lens[query.slot]:
            positions[:, query.span] = by_slot[query.slot][:, indexes]
        else:
            positions[:, query.span] = indexes + prefill_deltas[query.slot]


def combine_sampled_and_draft_tokens_cpu(
    input_ids: Tensor,
    slots: Tensor,
    last_sampled: Tensor,
    query_starts: Tensor,
    seq_lens: Tensor,
    prefill_lens: Tensor,
    *_drafts: object,
) -> Tensor:
    """Fills in the input of each decoding request, and returns where to compute logits."""
    last_tokens = query_starts[1 : len(slots) + 1].long() - 1
    is_decoding = seq_lens[: len(slots)] > prefill_lens[slots]
    input_ids[last_tokens[is_decoding]] = last_sampled[slots[is_decoding]].flatten().int()
    return last_tokens


def post_update_cpu(
    slots: Tensor,
    num_computed: Tensor,
    last_sampled: Tensor,
    token_counts: Tensor | None,
    sampled: Tensor,
    num_sampled: Tensor,
    _num_rejected: Tensor,
    query_starts: Tensor | None,
    token_ids: Tensor,
    total_lens: Tensor,
) -> None:
    """Records a step's output. A negative slot belongs to a request that has since ended."""
    for row, slot in enumerate(slots.tolist()):
        if slot < 0:
            continue
        if query_starts is not None:
            num_computed[slot] += query_starts[row + 1] - query_starts[row]
        if num_sampled[row] == 0:
            continue

        token = int(sampled[row, 0])
        last_sampled[slot] = token
        token_ids[slot, total_lens[slot]] = token
        total_lens[slot] += 1
        if token_counts is not None:
            token_counts[slot, token] += 1


def apply_logit_bias_cpu(
    logits: Tensor,
    slots: Tensor,
    positions: Tensor,
    num_allowed: Tensor,
    _allowed_ids: Tensor,
    num_biases: Tensor,
    biased_ids: Tensor,
    biases: Tensor,
    min_lens: Tensor,
    num_stop_ids: Tensor,
    _restore_stop_ids: Tensor,
    stop_ids: Tensor,
    has_grammar: bool,
) -> None:
    if has_grammar or num_allowed[slots].any():
        raise NotImplementedError("allowed_token_ids, or min_tokens with structured output")

    for row, slot in enumerate(slots.tolist()):
        count = num_biases[slot]
        logits[row, biased_ids[slot, :count]] += biases[slot, :count]
        if positions[row] + 1 < min_lens[slot]:
            logits[row, stop_ids[slot, : num_stop_ids[slot]]] = -torch.inf


def cpu_topk_topp_exact(logits: Tensor, k: Tensor | None, p: Tensor | None) -> None:
    from vllm.v1.sample.ops.topk_topp_sampler import apply_top_k_top_p_pytorch

    logits.copy_(apply_top_k_top_p_pytorch(logits, k, p))


def gumbel_sample_cpu(
    logits: Tensor,
    slots: Tensor,
    temperatures: Tensor,
    seeds: Tensor,
    positions: Tensor,
    apply_temperature: bool,
    *_options: bool,
) -> Tensor:
    """Samples with noise that depends only on the request's seed and the position."""
    scores = logits.to(torch.float32, copy=True)
    for row, slot in enumerate(slots.tolist()):
        if temperatures[slot] == 0:
            continue
        if apply_temperature:
            scores[row] /= temperatures[slot]

        rng = numpy.random.default_rng([int(seeds[slot]) % 2**64, int(positions[row])])
        scores[row] += torch.from_numpy(rng.gumbel(size=scores.shape[1]))
    return scores.argmax(dim=1)
