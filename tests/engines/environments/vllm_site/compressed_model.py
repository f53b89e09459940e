"""Llama with the kinds of KV cache of DeepSeek V4 and Qwen4, whose kernels need a GPU or AMX.

A token attends to a short window, and to the mean of each earlier group of tokens. vLLM allocates,
packs and prefix-caches all pages, as it does for those models.
"""

from dataclasses import dataclass
from typing import Any
from unittest import mock

import torch
from vllm.config import get_current_vllm_config
from vllm.forward_context import get_forward_context
from vllm.model_executor.layers.attention_layer_base import AttentionLayerBase
from vllm.model_executor.models import llama
from vllm.model_executor.models.utils import extract_layer_index
from vllm.v1.attention.backend import AttentionBackend, AttentionMetadataBuilder
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.kv_cache_interface import AttentionSpec
from vllm.v1.kv_cache_layout import KVCacheLayout

WINDOW = 32
TOKENS_PER_STATE = 8


@dataclass(frozen=True, kw_only=True)
class RowSpec(AttentionSpec):
    """A class that the connector cannot know."""


class MetadataBuilder(AttentionMetadataBuilder):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)

    def build(self, common_prefix_len: int, common_attn_metadata: Any, **_: Any) -> Any:
        return common_attn_metadata


class RowBackend(AttentionBackend):
    get_name = staticmethod(lambda: "ROWS")
    get_builder_cls = staticmethod(lambda: MetadataBuilder)
    supported_kv_cache_layouts = staticmethod(lambda: (KVCacheLayout.BLHNC,))


class RowCache(torch.nn.Module, AttentionLayerBase):
    """Rows of keys and values, indexed by a request's place in the batch and their positions."""

    def __init__(self, name: str, config: Any) -> None:
        super().__init__()
        self.name = name
        self._config = config
        get_current_vllm_config().compilation_config.static_forward_context[name] = self

    def get_attn_backend(self) -> Any:
        return RowBackend

    def get_kv_cache_config(self, vllm_config: Any) -> Any:
        return self._config

    def append(self, request: int, first: int, start: int, rows: torch.Tensor) -> torch.Tensor:
        """Writes `rows` at `start`, and returns all rows from `first`."""
        table = get_forward_context().attn_metadata[self.name].block_table_tensor[request]
        size = self.kv_cache.shape[2]
        is_ring = self._config.manager_cls is managers.CircularBufferManager

        def locate(begin: int, end: int) -> tuple[Any, ...]:
            positions = torch.arange(begin, end)
            return table[0 if is_ring else positions // size].long(), 0, positions % size

        result = torch.cat([self.kv_cache[locate(first, start)], rows])
        kept = rows[-size:] if is_ring else rows
        end = start + len(rows)
        self.kv_cache[locate(end - len(kept), end)] = kept
        return result


class CompressedAttention(torch.nn.Module):
    def __init__(
        self, num_heads: int, head_size: int, scale: float, num_kv_heads: int, prefix: str, **_: Any
    ) -> None:
        super().__init__()
        self._head_size = head_size

        def spec(block_size: int, **fields: Any) -> RowSpec:
            shape = {"num_kv_heads": 1, "head_size": num_kv_heads * head_size}
            return RowSpec(block_size=block_size, dtype=torch.float32, **shape, **fields)

        sliding = managers.SlidingWindowManager.layer_config
        states = spec(32, tokens_per_state=TOKENS_PER_STATE)
        self.states = RowCache(prefix, managers.FullAttentionManager.layer_config(states))
        self.window = RowCache(f"{prefix}.window", sliding(spec(16), sliding_window=WINDOW))

        # Qwen4 keeps an incomplete group in a ring buffer, and DeepSeek V4 in a window.
        if extract_layer_index(prefix) % 2:
            pending = managers.CircularBufferManager.layer_config(spec(TOKENS_PER_STATE))
        else:
            pending = sliding(spec(4), sliding_window=TOKENS_PER_STATE)
        self.pending = RowCache(f"{prefix}.pending", pending)

    def forward(self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
        output = torch.zeros_like(query)
        if not (metadata := get_forward_context().attn_metadata):
            return output

        batch = metadata[self.states.name]
        rows = torch.cat([key, value], dim=1)
        # In this order, a request can hit the blocks that an earlier one fills in the same step.
        starts = batch.seq_lens - batch.query_start_loc.diff()
        for request in starts.argsort().tolist():
            span = slice(*batch.query_start_loc[request : request + 2].tolist())
            output[span] = self._attend(request, int(starts[request]), query[span], rows[span])
        return output

    def _attend(
        self, request: int, start: int, query: torch.Tensor, rows: torch.Tensor
    ) -> torch.Tensor:
        pending = self.pending.append(request, start - start % TOKENS_PER_STATE, start, rows)
        count = len(pending) // TOKENS_PER_STATE
        groups = pending[: count * TOKENS_PER_STATE].unflatten(0, (count, TOKENS_PER_STATE))
        states = self.states.append(request, 0, start // TOKENS_PER_STATE, groups.mean(1))

        first = max(start - WINDOW + 1, 0)
        window = self.window.append(request, first, start, rows)

        positions = torch.arange(start, start + len(rows))[:, None]
        ages = positions - torch.arange(first, start + len(rows))
        is_complete = torch.arange(len(states)) < (positions + 1) // TOKENS_PER_STATE
        mask = torch.cat([is_complete, (ages >= 0) & (ages < WINDOW)], dim=1)

        inputs = [query, *torch.cat([states, window]).chunk(2, dim=1)]
        heads = [each.unflatten(1, (-1, self._head_size)).transpose(0, 1) for each in inputs]
        output = torch.nn.functional.scaled_dot_product_attention(*heads, mask, enable_gqa=True)
        return output.transpose(0, 1).flatten(1)


class CompressedLlama(llama.LlamaForCausalLM):
    def __init__(self, *, vllm_config: Any, prefix: str = "") -> None:
        with mock.patch.object(llama, "Attention", CompressedAttention):
            super().__init__(vllm_config=vllm_config, prefix=prefix)
