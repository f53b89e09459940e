"""Checks that an engine's KV blocks can be shared, and collects the layout digest's inputs."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from starling.connector.errors import UnsupportedEngineError
from starling.connector.weights import without_paths

from .groups import check_policies

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.kv_cache_interface import KVCacheConfig


def check_config(config: VllmConfig) -> None:
    transfer = config.kv_transfer_config
    parallel = config.parallel_config

    if transfer.kv_role != "kv_both" or transfer.kv_load_failure_policy != "recompute":
        raise UnsupportedEngineError(
            'set "kv_role":"kv_both" and "kv_load_failure_policy":"recompute" '
            "in --kv-transfer-config"
        )
    if parallel.decode_context_parallel_size * parallel.prefill_context_parallel_size > 1:
        raise UnsupportedEngineError("context parallelism is not supported")
    # That policy can preempt a request after scheduling it, which leaves unwritten blocks cached.
    if config.scheduler_config.policy == "priority":
        raise UnsupportedEngineError("remove --scheduling-policy priority, which is not supported")
    # vLLM turns both off if a token's KV values depend on later tokens. It gives no other sign.
    if not (
        config.cache_config.enable_prefix_caching or config.scheduler_config.enable_chunked_prefill
    ):
        raise UnsupportedEngineError(
            "prefix caching and chunked prefill are both off, as for a model whose attention "
            "is not causal; if you turned them off, turn one on"
        )


def check_groups(config: VllmConfig, cache: KVCacheConfig) -> None:
    groups = cache.kv_cache_groups
    cached = [groups[table] for table in cache.prefix_cacheable_group_ids]

    if len(cache.transfer_group_ids) < len(groups):
        raise UnsupportedEngineError("vLLM hides a part of this model's KV cache from connectors")
    # Only vLLM's own hits show that a model can resume without some of its groups.
    if len(cached) < len(groups) and not config.cache_config.enable_prefix_caching:
        raise UnsupportedEngineError(
            "this model can resume only where vLLM's prefix cache can; pass --enable-prefix-caching"
        )
    check_policies([(group.manager_cls, group.block_size) for group in cached])


def check_backends(backends: Iterable[Any]) -> None:
    """vLLM asks only the attention backends that it selects, not those that a model fixes."""
    for backend in backends:
        if not backend.supports_kv_connector():
            raise UnsupportedEngineError(
                f"vLLM's attention backend {backend.get_name()} supports no KV connector"
            )


def check_states(config: VllmConfig, cache: KVCacheConfig) -> None:
    specs = (spec for group in cache.kv_cache_groups for spec in group.kv_cache_specs.values())
    if any(hasattr(spec, "mamba_type") for spec in specs):
        _check_recurrent_state(config)


def _check_recurrent_state(config: VllmConfig) -> None:
    cache = config.cache_config
    if not cache.enable_prefix_caching:
        raise UnsupportedEngineError(
            "recurrent state is saved only at the checkpoints of vLLM's prefix cache; "
            "pass --enable-prefix-caching"
        )
    if cache.use_replayssm or cache.use_kda_recoverssm:
        raise UnsupportedEngineError("remove --use-replayssm, with which states lag their tokens")


def describe_numerics(config: VllmConfig, version: str) -> dict[str, Any]:
    """Returns the settings that change KV values computed from the same weights and tokens."""
    model = config.model_config
    architecture = json.dumps(without_paths(model.hf_config.to_dict()), default=str)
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


def describe_configuration(config: VllmConfig) -> dict[str, Any]:
    """Returns the settings that are part of the model version, named as the node expects."""
    model = config.model_config
    return {
        "disable_sliding_window": model.disable_sliding_window,
        "dtype": str(model.dtype),
        "hf_overrides": json.dumps(model.hf_overrides, default=str),
        "kv_cache_dtype": config.cache_config.cache_dtype,
        "quantization": model.quantization,
    }
