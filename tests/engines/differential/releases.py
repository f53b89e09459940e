"""The differences between vLLM's releases that concern a model runner."""

from dataclasses import dataclass
from typing import Any

import vllm
from vllm.model_executor.layers.mamba import checkpoint
from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.outputs import ModelRunnerOutput

from .settings import Kind

MINOR = int(vllm.__version__.split(".")[1])
# Whether the scheduler names the block for a state from within a prefill, outside the block table.
HAS_DETACHED_CHECKPOINTS = "mamba_prefill_checkpoints" in SchedulerOutput.__dataclass_fields__


def can_overlap_steps(pipeline_parallel_size: int) -> bool:
    """Without Triton, 0.32 schedules for the V1 model runner, whose pipelines are synchronous."""
    return MINOR > 32 or pipeline_parallel_size == 1


def recurrent_cache_options(has_checkpoints: bool, prefix_match_unit: int | None) -> dict[str, Any]:
    if MINOR >= 35:
        return {"prefix_match_unit": prefix_match_unit}
    # With both, vLLM itself caches wrong states, and the connector refuses the engine.
    unit = None if has_checkpoints else prefix_match_unit
    return {"mamba_cache_mode": "align", "prefix_match_unit": unit}


def retention_interval(interval: int | None, is_recurrent: bool) -> int | None:
    """From 0.36, recurrent states cannot be retained periodically."""
    return None if interval and is_recurrent and MINOR >= 36 else interval


def attention_layer(kind: Kind, window: int, is_mla: bool, **page: Any) -> Any:
    """Returns what an attention layer reports about its cache."""
    if is_mla:
        page.update(head_size_v=0, max_tp_shards=1)

    sliding = {"sliding_window": window}
    replayed = {**sliding, "bounded_replay": True}
    # Before 0.35, a spec's class selects its manager.
    window_spec = "SlidingWindowMLASpec" if is_mla else "SlidingWindowSpec"
    old_spec, manager, params = {
        "full": ("FullAttentionSpec", managers.FullAttentionManager, {}),
        "mla": ("MLAAttentionSpec", managers.FullAttentionManager, {}),
        "window": (window_spec, managers.SlidingWindowManager, sliding),
        "ring": ("CircularBufferSpec", managers.CircularBufferManager, {}),
        "replayed": (window_spec, managers.SlidingWindowManager, replayed),
    }[kind]
    if MINOR < 35:
        return getattr(specs, old_spec)(**page, **params)

    spec_class = specs.MLAAttentionSpec if is_mla else specs.AttentionSpec
    return manager.layer_config(spec_class(**page), **params)


@dataclass(frozen=True, kw_only=True)
class ModelDefinedSpec(specs.MLAAttentionSpec):
    """A class that the connector cannot know."""


def compressed_layer(**page: Any) -> Any:
    spec_class = specs.MLAAttentionSpec if page["max_tp_shards"] else ModelDefinedSpec
    spec = spec_class(**page, head_size_v=0)
    return spec if MINOR < 35 else managers.FullAttentionManager.layer_config(spec)


def recurrent_layer(num_draft_tokens: int, has_checkpoints: bool, **page: Any) -> Any:
    """Returns what a recurrent layer reports about its cache."""
    blocks = {
        "num_speculative_blocks": num_draft_tokens,
        "num_prefill_checkpoint_blocks": int(has_checkpoints),
        "prefill_checkpoint_alignment": 1 if has_checkpoints else None,
    }
    if MINOR < 35:
        return specs.MambaSpec(**page, **blocks, mamba_cache_mode="align")
    spec = specs.MambaSpec(**page)
    return managers.MambaManager.layer_config(spec, **blocks, enable_prefix_caching=True)


def page_bytes(layer: Any) -> int:
    return (layer if MINOR < 35 else layer.spec).page_size_bytes


def prefill_checkpoint(cache: Any, block_size: int, positions: range) -> tuple[int, int] | None:
    """Returns the token count and table index of the state that a prefill writes on its way."""
    drafter = {"drop_eagle_block": False} if MINOR < 35 else {"num_hash_lookahead_tokens": 0}
    [offset], [index] = checkpoint.compute_mamba_prefill_checkpoints(
        [positions.stop],
        [len(positions)],
        hash_block_size=cache.hash_block_size,
        mamba_block_size=block_size,
        checkpoint_alignment=1,
        cache_hit_alignment_tokens=cache.cache_hit_alignment_tokens,
        **drafter,
    )
    return (positions.start + offset, index) if offset else None


def resumed_requests(cached_requests: Any) -> set[str]:
    """The V1 model runner gets a preempted request back as a cached one, not as a new one."""
    return vars(cached_requests).get("resumed_req_ids", set())


def runner_output(sampled: dict[str, list[int]]) -> ModelRunnerOutput:
    fields: dict[str, Any] = {"req_ids": [*sampled], "sampled_token_ids": [*sampled.values()]}
    if "req_id_to_index" in ModelRunnerOutput.__dataclass_fields__:
        fields["req_id_to_index"] = {name: index for index, name in enumerate(sampled)}
    return ModelRunnerOutput(**fields)
