"""Describes SGLang's KV pool as segments. See `kv/transport/src/engine_cache/mod.rs`.

A rank has one buffer for each layer's keys and values, or for its MLA latents. Their allocations
form one offset space.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from starling.connector import cuda_ipc
from starling.connector.client import Message
from starling.connector.errors import UnsupportedEngineError

if TYPE_CHECKING:
    import torch

# The node groups smaller pages into blocks of this many tokens.
MIN_PAGE_SIZE = 16


@dataclass
class RankExport:
    """One rank's KV pool."""

    num_pages: int
    # The offset of each buffer and the size of its pages, in bytes.
    buffers: list[tuple[int, int]]
    # Whether all ranks hold the same bytes.
    is_replicated: bool
    # What determines the order of the bytes in a page.
    format: list[str]
    # The JSON form of the node's `RankDescription`.
    memory: Message = field(default_factory=dict, compare=False, repr=False)
    # Path under /proc from which the first rank opens a CPU cache.
    memfd_path: str | None = field(default=None, compare=False)


def list_buffers(pool: Any) -> list[torch.Tensor]:
    """Returns the tensors that hold all of the pool's data, each with one row per token."""
    # Subclasses keep scales or indexes beside these buffers.
    match type(pool).__name__:
        case "MLATokenToKVPool" if pool.kv_scale_buffer is None:
            buffers = list(pool.kv_buffer)
        case "MHATokenToKVPool" if not pool.is_quantized_kv_cache and pool.kv_cache_layout == "nhd":
            buffers = list(itertools.chain(*zip(pool.k_buffer, pool.v_buffer, strict=True)))
        case name:
            raise UnsupportedEngineError(
                f"this KV cache ({name}) is not supported; only full attention in the NHD layout "
                "and MLA are, without per-token scales"
            )

    if pool.page_size < MIN_PAGE_SIZE:
        raise UnsupportedEngineError(f"start SGLang with --page-size {MIN_PAGE_SIZE} or more")
    if not all(
        each.is_contiguous() and len(each) == pool.size + pool.page_size for each in buffers
    ):
        raise UnsupportedEngineError("the KV cache does not have one contiguous row per token")
    return buffers


def export_pool(pool: Any) -> RankExport:
    """Makes an unused pool accessible to the node."""
    buffers = list_buffers(pool)
    storages = {each.untyped_storage().data_ptr(): each.untyped_storage() for each in buffers}
    offsets = itertools.accumulate((each.nbytes() for each in storages.values()), initial=0)
    starts = dict(zip(storages, offsets, strict=False))

    def locate(buffer: torch.Tensor) -> tuple[int, int]:
        base = buffer.untyped_storage().data_ptr()
        page_bytes = buffer.nbytes // len(buffer) * pool.page_size
        return starts[base] + buffer.data_ptr() - base, page_bytes

    device = buffers[0].device.type
    export = RankExport(
        num_pages=len(buffers[0]) // pool.page_size,
        buffers=[locate(buffer) for buffer in buffers],
        is_replicated=type(pool).__name__ == "MLATokenToKVPool",
        format=[device, str(pool.dtype), *(str(tuple(each.shape[1:])) for each in buffers)],
    )

    if device == "cuda":
        ranges = [(pointer, storage.nbytes()) for pointer, storage in storages.items()]
        export.memory = cuda_ipc.export_rank(ranges)
    elif device == "cpu":
        from starling.connector.shared_memory import move_to_memfd

        export.memfd_path = f"/proc/{os.getpid()}/fd/{move_to_memfd(*storages.values())}"
        # SGLang's kernels that move tokens keep the buffers' addresses.
        if export.is_replicated:
            pool.data_ptrs = pool.data_ptrs.new_tensor([each.data_ptr() for each in buffers])
        else:
            pool._init_data_ptrs_and_strides()
    else:
        raise UnsupportedEngineError("the KV cache must be on a CPU or an NVIDIA GPU")
    return export


def describe_cache(ranks: Sequence[RankExport], page_size: int, numerics: Message) -> Message:
    """Returns the node's `CacheDescription`."""
    first = ranks[0]
    if any(rank != first for rank in ranks):
        raise UnsupportedEngineError("the ranks lay out the KV cache differently")

    numbers = list(range(len(ranks)))
    shards = [numbers] if first.is_replicated else [[number] for number in numbers]
    segments = [
        {"ranks": shard, "table": 0, "offset": offset, "stride": size, "size": size}
        for offset, size in first.buffers
        for shard in shards
    ]
    return {
        "num_blocks": first.num_pages,
        # Pages are token-major, so a block's bytes depend on the number of shards.
        "format": [numerics, first.format, len(shards)],
        "ranks": [rank.memory for rank in ranks],
        "groups": [{"sparse": None, "block_size": page_size, "segments": segments}],
    }
