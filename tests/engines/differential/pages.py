"""One rank's pages of one layer.

Each element holds a value of the sequence XOR a key. The key identifies the layer and the element's
place in the unsharded tensor, so bytes from another layer, head or projection never look right.
"""

from typing import Any

import numpy as np
import torch
from vllm.v1.attention.backends.registry import MambaAttentionBackendEnum

from . import releases
from .settings import MAX_TENSOR_PARALLEL_SIZE, Layer, Model

TOKENS_PER_STATE = 4


def _keys(layer: Layer, part: int, *shape: int) -> np.ndarray:
    count = np.prod(shape)
    indexes = np.arange(count, dtype=np.uint32) + np.uint32(layer.index << 20 | part << 16 | 1)
    return (indexes * np.uint32(2654435761)).view(np.int32).reshape(shape)


def _shard(keys: np.ndarray, rank: int, num_ranks: int) -> np.ndarray:
    """Splits by head. Consecutive ranks hold the same head if there are too few."""
    first = rank * len(keys) // num_ranks
    return keys[first : first + max(len(keys) // num_ranks, 1)]


class AttentionPages:
    def __init__(self, model: Model, layer: Layer, rank: int, num_ranks: int) -> None:
        self.layer = layer
        self._window = model.window
        self._is_mla = "mla" in model.block_sizes
        content = model.page_elements // layer.block_size // model.num_kv_heads
        self._keys = _shard(_keys(layer, 0, model.num_kv_heads, content), rank, num_ranks)

    def describe(self) -> Any:
        num_heads, content = self._keys.shape
        return releases.attention_layer(
            self.layer.kind,
            self._window,
            self._is_mla,
            block_size=self.layer.block_size,
            num_kv_heads=num_heads,
            head_size=content if self._is_mla else content // 2,
            dtype=torch.float32,
        )

    def bind(self, view: torch.Tensor, num_blocks: int) -> None:
        """`view` has the shape [kernel block, head, token, content]."""
        self._view = view.view(torch.int32).numpy()
        self.blocks = view.view(torch.int32).unflatten(0, (num_blocks, -1)).numpy()

    def write(self, slots: np.ndarray, values: np.ndarray) -> None:
        blocks, offsets = np.divmod(slots, self._view.shape[2])
        self._view[blocks, :, offsets] = values[:, None, None] ^ self._keys

    def find_wrong(self, slots: np.ndarray, values: np.ndarray) -> int | None:
        """Returns the index of the first slot that does not hold its value."""
        blocks, offsets = np.divmod(slots, self._view.shape[2])
        is_wrong = self._view[blocks, :, offsets] ^ self._keys != values[:, None, None]
        return int(np.argwhere(is_wrong)[0, 0]) if is_wrong.any() else None

    def holds_block(self, block: int, values: np.ndarray) -> bool:
        slots = block * self.layer.block_size + np.arange(len(values))
        return self.find_wrong(slots, values) is None


class CompressedPages(AttentionPages):
    """One state for several tokens. The states are spread over a page of twice their size."""

    CONTENT = 8

    def __init__(self, model: Model, layer: Layer, rank: int, num_ranks: int) -> None:
        self.layer = layer
        self._is_replicated = model.tensor_parallel_size is None
        # The ranks can differ even if the model has one KV head.
        self._keys = _keys(layer, 0 if self._is_replicated else rank, self.CONTENT)
        self._num_rows = 2 * layer.block_size // TOKENS_PER_STATE

    def describe(self) -> Any:
        return releases.compressed_layer(
            block_size=self.layer.block_size,
            num_kv_heads=1,
            head_size=self.CONTENT,
            dtype=torch.float32,
            tokens_per_state=TOKENS_PER_STATE,
            page_size_padded=self._num_rows * self._keys.nbytes,
            max_tp_shards=1 if self._is_replicated else None,
        )

    def bind(self, view: torch.Tensor, num_blocks: int) -> None:
        shape = (num_blocks, self._num_rows, self.CONTENT)
        strides = (view.stride(0), self.CONTENT, 1)
        self.blocks = view.view(torch.int32).as_strided(shape, strides).numpy()

    def write(self, slots: np.ndarray, values: np.ndarray) -> None:
        indexes, rows = self._locate(slots)
        self.blocks[rows] = values[indexes, None] ^ self._keys

    def find_wrong(self, slots: np.ndarray, values: np.ndarray) -> int | None:
        indexes, rows = self._locate(slots)
        is_wrong = (self.blocks[rows] ^ self._keys != values[indexes, None]).any(axis=1)
        return int(indexes[is_wrong][0]) if is_wrong.any() else None

    def _locate(self, slots: np.ndarray) -> tuple[np.ndarray, tuple[np.ndarray, np.ndarray]]:
        """Returns the indexes of the slots that complete a state, and their blocks and rows."""
        indexes = np.flatnonzero((slots + 1) % TOKENS_PER_STATE == 0)
        return indexes, np.divmod(slots[indexes] // TOKENS_PER_STATE * 2, self._num_rows)


class StatePages:
    """A convolution state over three projections, followed by a temporal state."""

    def __init__(self, model: Model, layer: Layer, rank: int, num_ranks: int) -> None:
        self.layer = layer
        self._model = model
        num_heads = MAX_TENSOR_PARALLEL_SIZE
        width = 3 + model.num_draft_tokens
        # Channels per head of x, B and C, or of the queries, keys and values.
        channels = [3, 2, 2] if model.state_type == "MAMBA2" else [2, 2, 3]

        projections = [
            _shard(_keys(layer, part, num_heads * count, width), rank, num_ranks)
            for part, count in enumerate(channels)
        ]
        convolution = np.concatenate(projections)
        temporal = _shard(_keys(layer, len(channels), num_heads, 3, 2), rank, num_ranks)
        states = [convolution if model.is_state_dim_first else convolution.T, temporal]

        self._shapes = tuple(state.shape for state in states)
        self._keys = np.concatenate([state.ravel() for state in states])

    def describe(self) -> Any:
        return releases.recurrent_layer(
            self._model.num_draft_tokens,
            self._model.has_prefill_checkpoints,
            block_size=self.layer.block_size,
            shapes=self._shapes,
            dtypes=(torch.float32, torch.float32),
            mamba_type=MambaAttentionBackendEnum[self._model.state_type],
        )

    def bind(self, view: torch.Tensor, num_blocks: int) -> None:
        self.blocks = view.view(torch.int32).numpy()[:, 0, 0]

    def write(self, block: int, value: int) -> None:
        self.blocks[block] = self._keys ^ value

    def holds_block(self, block: int, values: np.ndarray) -> bool:
        return self.blocks[block].tobytes() == (self._keys ^ values[-1]).tobytes()
