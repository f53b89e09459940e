"""Checks that an engine's KV blocks can be shared, and collects the layout digest's inputs."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from vllm.config import ModelConfig, VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig

# The connector depends on scheduler internals that vLLM changes between minor releases.
SUPPORTED_VLLM_SERIES = "0.32"
WEIGHT_SUFFIXES = {".safetensors", ".bin", ".pt", ".pth", ".gguf"}
SUPPORTED_CACHE_SPECS = {"FullAttentionSpec", "MLAAttentionSpec"}


class UnsupportedEngineError(RuntimeError):
    """The engine must run without the connector. The message names the remedy."""


def check_version(version: str) -> None:
    if not version.startswith(f"{SUPPORTED_VLLM_SERIES}."):
        raise UnsupportedEngineError(
            f"vLLM {version} is not supported; install vLLM {SUPPORTED_VLLM_SERIES}.x"
        )


def check_config(config: VllmConfig, cache: KVCacheConfig) -> None:
    transfer = config.kv_transfer_config
    parallel = config.parallel_config

    if transfer.kv_role != "kv_both" or transfer.kv_load_failure_policy != "recompute":
        raise UnsupportedEngineError(
            'set "kv_role":"kv_both" and "kv_load_failure_policy":"recompute" '
            "in --kv-transfer-config"
        )
    if parallel.decode_context_parallel_size * parallel.prefill_context_parallel_size > 1:
        raise UnsupportedEngineError("context parallelism is not supported")
    if config.weight_transfer_config is not None:
        raise UnsupportedEngineError("--weight-transfer-config changes the weights at run time")
    # That policy can preempt a request after scheduling it, which leaves unwritten blocks cached.
    if config.scheduler_config.policy == "priority":
        raise UnsupportedEngineError("remove --scheduling-policy priority, which is not supported")

    specs = [group.kv_cache_spec for group in cache.kv_cache_groups]
    layers = [
        layer for spec in specs for layer in getattr(spec, "kv_cache_specs", {"": spec}).values()
    ]
    if any(getattr(layer, "non_causal", False) for layer in layers):
        raise UnsupportedEngineError("attention is not causal, so prefixes cannot be reused")

    kinds = {type(layer).__name__ for layer in layers}
    if len(specs) != 1 or not kinds <= SUPPORTED_CACHE_SPECS:
        raise UnsupportedEngineError(
            f"the KV cache must be one full-attention group, but has {len(specs)} of "
            f"{', '.join(sorted(kinds))}; for a model that mixes full and sliding-window "
            "attention, pass --disable-hybrid-kv-cache-manager"
        )


def describe_pages(layout: str, cache: KVCacheConfig) -> list[dict[str, int]]:
    """Lists the pages of block 0. Block `b` has each page at `offset + b * size` bytes.

    `layout` is vLLM's dimension order, outermost first; L is the layer and B is the block.
    """
    tensors = cache.kv_cache_tensors
    if layout.startswith("B"):
        return [{"offset": 0, "size": tensors[0].block_stride}]
    if layout.startswith("LB"):
        return [
            {"offset": tensor.offset + layer * tensor.layer_stride, "size": tensor.block_stride}
            for tensor in tensors
            for layer in range(len(tensor.layers))
        ]
    raise UnsupportedEngineError(
        f"KV cache layout {layout} is not supported; set VLLM_KV_CACHE_LAYOUT=LBNHC or LBHNC"
    )


def describe_numerics(config: VllmConfig, version: str) -> dict[str, Any]:
    """Returns the settings that change KV values computed from the same weights and tokens."""
    model = config.model_config
    architecture = json.dumps(_without_paths(model.hf_config.to_dict()), default=str)
    return {
        "vllm": version,
        "architecture": architecture,
        "dtype": str(model.dtype),
        "kv_cache_dtype": config.cache_config.cache_dtype,
        "quantization": [model.quantization, str(model.quantization_config)],
        "sliding_window_disabled": model.disable_sliding_window,
        # vLLM selects LongRoPE's scaling factors by the configured context length.
        "max_model_len": model.max_model_len if "longrope" in architecture else None,
    }


def _without_paths(value: Any) -> Any:
    """Sorts a model configuration and removes the entries that depend on the installation."""
    if not isinstance(value, dict):
        return value
    ignored = ("_name_or_path", "transformers_version")
    return {key: _without_paths(value[key]) for key in sorted(value, key=str) if key not in ignored}


class WeightSource:
    """Where the engine's weights came from. The node turns this into a content identity."""

    def __init__(self, model: ModelConfig, load_format: str) -> None:
        self._name: str = model.model
        self._commit = getattr(model.revision, "resolved", None)
        # Random weights, or weights streamed from object storage.
        self._is_opaque = load_format == "dummy" or bool(model.model_weights)
        self._files_at_start = self._stat_files()

    def describe(self) -> dict[str, str] | None:
        """Returns None if the loaded weights cannot be identified."""
        if self._is_opaque:
            return None
        if self._commit:
            return {"hub_commit": f"{self._name}@{self._commit}"}
        if self._files_at_start and self._files_at_start == self._stat_files():
            return {"path": os.path.abspath(self._name)}
        return None

    def _stat_files(self) -> dict[Path, tuple[int, int]]:
        root = Path(self._name)
        try:
            paths = root.iterdir() if root.is_dir() else [root]
            stats = {path: path.stat() for path in paths if path.suffix in WEIGHT_SUFFIXES}
        except OSError:
            return {}
        return {path: (stat.st_size, stat.st_mtime_ns) for path, stat in stats.items()}
