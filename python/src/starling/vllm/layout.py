"""Describes the KV cache as segments, independently of how the engine is parallelized.

Each worker describes its layers. The scheduler then orders their bytes by layer and KV head, and
names replicated bytes once. A page of unknown format is opaque: it is copied whole, and only
between engines that shard it alike. See `kv/transport/src/engine_cache/mod.rs`.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from starling.connector.errors import UnsupportedEngineError

from .groups import CacheGroup

if TYPE_CHECKING:
    import torch
    from vllm.config import ModelConfig, VllmConfig
    from vllm.v1.kv_cache_interface import AttentionSpec, KVCacheConfig, KVCacheSpec, MambaSpec

# Specs whose pages hold one entry per token and head, unless they are compressed.
PLAIN_SPECS = {
    "AttentionSpec",
    "FullAttentionSpec",
    "MLAAttentionSpec",
    "SlidingWindowSpec",
    "ChunkedLocalAttentionSpec",
}
# Formats that keep nothing but the values of one head in that head's part of a page.
PLAIN_QUANT_MODES = {"NONE", "FP8_PER_TENSOR"}


@dataclass
class PageFormat:
    """How one layer's page is divided among the tensor-parallel ranks."""

    # Offset and size in bytes of each range that is sharded by its outermost dimension.
    runs: list[tuple[int, int]]
    # The number of different pages. Consecutive ranks hold the same one if there are more ranks.
    num_shards: int
    # What determines the meaning of the bytes, apart from the sizes of the runs.
    shape: list[Any]
    # Offsets of the runs that are the same on all ranks, whatever `num_shards` is.
    replicated: frozenset[int] = frozenset()

    def count_shards(self, offset: int) -> int:
        return 1 if offset in self.replicated else self.num_shards


@dataclass
class Layer:
    """One layer's pages on one rank. The page of block `b` starts at `offset + b * stride`."""

    name: str
    # vLLM's ID of the layer's group.
    table: int
    offset: int
    stride: int
    format: PageFormat


def describe_layers(
    config: VllmConfig, cache: KVCacheConfig, views: Mapping[str, torch.Tensor]
) -> list[Layer]:
    """Describes a worker's layers. `views` have the shape [kernel block, head, token, content]."""
    layout = config.cache_config.get_resolved_kv_cache_layout()
    if not layout.is_block_compact:
        raise UnsupportedEngineError(
            f"KV cache layout {layout.name} is not supported; unset VLLM_KV_CACHE_LAYOUT"
        )

    # Layers that share another layer's KV cache have no pages of their own.
    owners = {name for tensor in cache.kv_cache_tensors for name in tensor.layers}
    layers = []
    for table in cache.prefix_cacheable_group_ids:
        for name, spec in cache.kv_cache_groups[table].kv_cache_specs.items():
            if name not in owners:
                continue
            if not spec.has_layer_views:
                raise UnsupportedEngineError(f"vLLM does not say where the pages of {name} are")

            view = views[name]
            num_kernel_blocks = view.shape[0] // cache.num_blocks
            if type(spec).__name__ == "MambaSpec":
                page = _state_format(config, spec)
            elif type(spec).__name__ in PLAIN_SPECS and spec.tokens_per_state == 1:
                page = _attention_format(config, spec, view, num_kernel_blocks)
            else:
                page = _opaque_format(config, spec, view)

            offset = view.storage_offset() * view.element_size()
            stride = view.stride(0) * view.element_size() * num_kernel_blocks
            layers.append(Layer(name, table, offset, stride, page))
    return layers


def _opaque_format(config: VllmConfig, spec: KVCacheSpec, view: torch.Tensor) -> PageFormat:
    """Includes the page's padding, over which a kernel may spread its own blocks."""
    is_replicated = getattr(spec, "max_tp_shards", None) == 1
    num_shards = 1 if is_replicated else config.parallel_config.tensor_parallel_size

    shape = [type(spec).__name__, str(view.dtype), *view.shape[1:], num_shards]
    return PageFormat([(0, spec.page_size_bytes)], num_shards, shape)


def _attention_format(
    config: VllmConfig, spec: AttentionSpec, view: torch.Tensor, num_kernel_blocks: int
) -> PageFormat:
    _, num_heads, num_tokens, content = view.shape
    size = num_heads * num_tokens * content * view.element_size()
    stride = view.stride(0) * view.element_size()
    runs = [(index * stride, size) for index in range(num_kernel_blocks)]

    num_shards = _count_attention_shards(config, spec)
    shape = [str(view.dtype), num_tokens, content]
    is_split_by_head = (
        (num_heads == 1 or view.stride(1) == num_tokens * content)
        and num_heads == spec.num_kv_heads
        and spec.kv_quant_mode.name in PLAIN_QUANT_MODES
    )
    return PageFormat(runs, num_shards, shape if is_split_by_head else [*shape, num_shards])


def _count_attention_shards(config: VllmConfig, spec: AttentionSpec) -> int:
    """Errs on the high side, which stores replicated data twice but never loses any."""
    num_ranks: int = config.parallel_config.tensor_parallel_size
    if spec.max_tp_shards == 1:
        return 1
    if spec.num_kv_heads > 1:
        return num_ranks

    # A spec counts only this rank's heads, and the layers of a model can differ.
    models = [config.model_config]
    if config.speculative_config and config.speculative_config.draft_model_config:
        models.append(config.speculative_config.draft_model_config)
    counts = [count for model in models for count in _kv_head_counts(model)]

    # Only a layer with at most one head per rank can be this one.
    num_heads = math.lcm(*[count for count in counts if count <= num_ranks] or [num_ranks])
    return num_heads if num_ranks % num_heads == 0 else num_ranks


def _kv_head_counts(model: ModelConfig) -> Iterator[int]:
    """Yields every number of KV heads that a layer of the model may have."""
    yield model.get_total_num_kv_heads()

    overrides = model.model_arch_config.per_layer_overrides or []
    for settings in [model.hf_text_config.to_dict(), *overrides]:
        for key, value in settings.items():
            if re.search("(kv|key_value)_heads$", key) and isinstance(value, int) and value > 0:
                yield value


def _state_format(config: VllmConfig, spec: MambaSpec) -> PageFormat:
    from vllm.model_executor.layers.mamba.mamba_utils import is_conv_state_dim_first

    alignment = spec.component_alignment
    states = zip(spec.shapes, spec.dtypes, strict=True)
    sizes = [math.prod(shape) * dtype.itemsize for shape, dtype in states]
    starts = [0, *itertools.accumulate(math.ceil(size / alignment) * alignment for size in sizes)]

    num_shards = 1 if spec.tp_replicated else config.parallel_config.tensor_parallel_size
    is_dim_first = is_conv_state_dim_first()
    shape = [spec.mamba_type.name, list(map(str, spec.dtypes)), is_dim_first]
    if spec.mamba_type.name not in ("MAMBA2", "GDN_ATTN") or len(spec.shapes) != 2:
        return PageFormat(list(zip(starts, sizes, strict=False)), num_shards, [*shape, num_shards])

    # The convolution's channels are three projections, each sharded by itself: x, B and C in
    # Mamba-2, and queries, keys and values in gated DeltaNet. For a width of 2, the runs are
    # [x0 x1][B0 B1][C0 C1] if channels come first, and [x0][B0][C0][x1][B1][C1] otherwise.
    convolution, (num_heads, head_size, _) = spec.shapes
    num_channels, width = convolution if is_dim_first else reversed(convolution)
    values = num_heads * head_size
    other = (num_channels - values) // 2
    channels = (
        [values, other, other] if spec.mamba_type.name == "MAMBA2" else [other, other, values]
    )

    counts = [count * width for count in channels] if is_dim_first else channels * width
    run_sizes = [count * spec.dtypes[0].itemsize for count in counts]
    runs = list(zip(itertools.accumulate(run_sizes, initial=0), run_sizes, strict=False))

    # A single group of B and C cannot be sharded, so vLLM repeats it on every rank.
    is_repeated = spec.mamba_type.name == "MAMBA2" and _has_one_state_group(config)
    replicated = frozenset(run[0] for index, run in enumerate(runs) if is_repeated and index % 3)
    return PageFormat([*runs, (starts[1], sizes[1])], num_shards, shape, replicated)


def _has_one_state_group(config: VllmConfig) -> bool:
    settings = config.model_config.hf_text_config.to_dict()
    counts = {settings.get(key) for key in ("n_groups", "mamba_n_groups", "mamba_ngroups")}
    return counts - {None} == {1}


def describe_groups(
    groups: Sequence[CacheGroup], ranks: Sequence[Sequence[Layer]]
) -> tuple[list[dict[str, Any]], list[Any]]:
    """Returns the node's description of `groups`, and the formats of their layers.

    `ranks` holds each worker's layers, ordered by pipeline stage and then by tensor-parallel rank.
    """
    copies: dict[str, dict[int, Layer]] = {}
    for rank, layers in enumerate(ranks):
        for layer in layers:
            copies.setdefault(layer.name, {})[rank] = layer

    segments: list[list[dict[str, Any]]] = [[] for _ in groups]
    formats = []
    for name in sorted(copies, key=_natural_order):
        layer, *others = copies[name].values()
        if any(other != layer for other in others):
            raise UnsupportedEngineError(f"the ranks lay out the KV cache of {name} differently")

        [number] = (number for number, group in enumerate(groups) if layer.table in group.tables)
        table = groups[number].tables.index(layer.table)
        for segment in _segments(layer, table, list(copies[name])):
            _append_or_merge(segments[number], segment)

        page = layer.format
        sizes = [size * page.count_shards(offset) for offset, size in page.runs]
        formats.append([name, page.shape, sizes])

    pairs = zip(groups, segments, strict=True)
    return [{**group.describe(), "segments": each} for group, each in pairs], formats


def _segments(layer: Layer, table: int, ranks: list[int]) -> Iterator[dict[str, Any]]:
    for offset, size in layer.format.runs:
        num_replicas = len(ranks) // layer.format.count_shards(offset)
        for first in range(0, len(ranks), num_replicas):
            yield {
                "ranks": ranks[first : first + num_replicas],
                "table": table,
                "offset": layer.offset + offset,
                "stride": layer.stride,
                "size": size,
            }


def _append_or_merge(segments: list[dict[str, Any]], segment: dict[str, Any]) -> None:
    last = segments[-1] if segments else None
    if (
        last is not None
        and all(last[key] == segment[key] for key in ("ranks", "table", "stride"))
        and last["offset"] + last["size"] == segment["offset"]
    ):
        last["size"] += segment["size"]
    else:
        segments.append(segment)


def _natural_order(name: str) -> str:
    return re.sub(r"\d+", lambda number: number[0].zfill(8), name)
