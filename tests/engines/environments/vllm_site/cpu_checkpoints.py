"""Adapts the recurrent layers of vLLM 0.36 to the older CPU kernels of the `vllm` environment.

Those kernels cannot export a state from within a prefill. Mamba-2 gets its checkpoints by scanning
one chunk at a time, and gated DeltaNet takes them only between steps.
"""

import bisect
import inspect
import itertools
from typing import Any

import torch
from torch import Tensor
from vllm import _cpu_ops
from vllm.model_executor.layers.mamba.checkpoint import MambaPrefillCheckpointExporter
from vllm.model_executor.layers.mamba.gdn.qwen_gdn_linear_attn import QwenGatedDeltaNetAttention

DELTA_RULE_SIGNATURE = inspect.signature(_cpu_ops.chunk_gated_delta_rule_cpu)


def scan_chunks(*arguments: Any) -> None:
    """Takes the arguments of `vllm._cpu_ops.mamba_chunk_scan_fwd_cpu`."""
    out, states, x, dt, a, b, c, d, z, query_starts, chunk_states, chunk_starts = arguments
    kernel = torch.ops._C.mamba_chunk_scan_fwd_cpu
    if chunk_states is None:
        kernel(out, states, x, dt, a, b, c, d, z, query_starts)
        return

    for chunk, (start, end) in enumerate(itertools.pairwise(chunk_starts.tolist())):
        state = states[bisect.bisect(query_starts.tolist(), start) - 1]
        span = slice(start, end)
        gate = None if z is None else z[span]
        bounds = query_starts.new_tensor([0, end - start])
        kernel(out[span], state[None], x[span], dt[span], a, b[span], c[span], d, gate, bounds)
        chunk_states[chunk] = state


def export_checkpoints(
    self: MambaPrefillCheckpointExporter,
    checkpoint: Any,
    *,
    raw_qkv: Tensor,
    conv_state: Tensor,
    cu_seqlens: Tensor,
    recurrent_checkpoint: Tensor,
    recurrent_state: Tensor,
    recurrent_rows: Tensor,
) -> None:
    """Replaces the Triton kernel that writes each checkpoint into its block."""
    for row, offset in enumerate(checkpoint.checkpoint_offsets.tolist()):
        if offset:
            block = checkpoint.state_indices[row]
            end = cu_seqlens[row] + offset
            conv_state[block, :, : self.state_len] = raw_qkv[end - self.state_len : end].T
            recurrent_state[block] = recurrent_checkpoint[recurrent_rows[row]]


def apply_delta_rule(*arguments: Any, **keywords: Any) -> Any:
    """Omits the last two arguments, which locate the checkpoints."""
    call = DELTA_RULE_SIGNATURE.bind(*arguments, **keywords)
    call.apply_defaults()
    return torch.ops._C.chunk_gated_delta_rule_cpu(*call.args[:-2])


def install() -> None:
    _cpu_ops.mamba_chunk_scan_fwd_cpu = scan_chunks
    MambaPrefillCheckpointExporter.export = export_checkpoints

    _cpu_ops.chunk_gated_delta_rule_cpu = apply_delta_rule
    del QwenGatedDeltaNetAttention.get_cache_checkpoint_alignment
