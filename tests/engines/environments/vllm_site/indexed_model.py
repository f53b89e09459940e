"""Llama with sparse attention as in DeepSeek V3.2: an indexer with a KV cache selects tokens."""

from typing import Any
from unittest import mock

import torch
from compressed_model import RowCache, RowSpec
from vllm.config import get_current_vllm_config
from vllm.forward_context import get_forward_context
from vllm.model_executor.models import llama
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager

INDEX_SIZE = 16


class IndexedAttention(torch.nn.Module):
    def __init__(
        self, num_heads: int, head_size: int, scale: float, num_kv_heads: int, prefix: str, **_: Any
    ) -> None:
        super().__init__()
        self._head_size = head_size
        self._top_k = get_current_vllm_config().model_config.hf_config.index_topk

        def create_cache(name: str, row_size: int) -> RowCache:
            spec = RowSpec(
                block_size=32, dtype=torch.float32, num_kv_heads=1, head_size=row_size // 2
            )
            return RowCache(name, FullAttentionManager.layer_config(spec))

        self.rows = create_cache(prefix, 2 * num_kv_heads * head_size)
        self.index = create_cache(f"{prefix}.indexer.k_cache", INDEX_SIZE)

    def forward(self, query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
        output = torch.zeros_like(query)
        if not (metadata := get_forward_context().attn_metadata):
            return output

        batch = metadata[self.rows.name]
        starts = batch.seq_lens - batch.query_start_loc.diff()
        for request in starts.argsort().tolist():
            span = slice(*batch.query_start_loc[request : request + 2].tolist())
            start = int(starts[request])
            rows = self.rows.append(request, 0, start, torch.cat([key[span], value[span]], dim=1))
            index = self.index.append(request, 0, start, key[span, :INDEX_SIZE])
            output[span] = self._attend(query[span], rows, index)
        return output

    def _attend(self, query: torch.Tensor, rows: torch.Tensor, index: torch.Tensor) -> torch.Tensor:
        is_earlier = torch.ones(len(query), len(rows)).tril(len(rows) - len(query)).bool()
        scores = (query[:, :INDEX_SIZE] @ index.T).masked_fill(~is_earlier, -torch.inf)
        selected = scores.topk(min(self._top_k, len(rows))).indices
        mask = torch.zeros_like(is_earlier).scatter(1, selected, True) & is_earlier

        inputs = [query, *rows.chunk(2, dim=1)]
        heads = [each.unflatten(1, (-1, self._head_size)).transpose(0, 1) for each in inputs]
        output = torch.nn.functional.scaled_dot_product_attention(*heads, mask, enable_gqa=True)
        return output.transpose(0, 1).flatten(1)


class IndexedLlama(llama.LlamaForCausalLM):
    def __init__(self, *, vllm_config: Any, prefix: str = "") -> None:
        with mock.patch.object(llama, "Attention", IndexedAttention):
            super().__init__(vllm_config=vllm_config, prefix=prefix)
