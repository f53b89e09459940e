"""What a model runner reports to vLLM, whose form changes between releases."""

from dataclasses import dataclass
from typing import Any

from vllm.v1 import kv_cache_interface as specs
from vllm.v1.core import single_type_kv_cache_manager as managers
from vllm.v1.outputs import ModelRunnerOutput

from .settings import Kind


def attention_layer(kind: Kind, window: int, is_mla: bool, **page: Any) -> Any:
    """Returns what an attention layer reports about its cache."""
    if is_mla:
        page.update(head_size_v=0, max_tp_shards=1)

    sliding = {"sliding_window": window}
    replayed = {**sliding, "bounded_replay": True}
    manager, params = {
        "full": (managers.FullAttentionManager, {}),
        "mla": (managers.FullAttentionManager, {}),
        "window": (managers.SlidingWindowManager, sliding),
        "ring": (managers.CircularBufferManager, {}),
        "replayed": (managers.SlidingWindowManager, replayed),
    }[kind]
    spec_class = specs.MLAAttentionSpec if is_mla else specs.AttentionSpec
    return manager.layer_config(spec_class(**page), **params)


@dataclass(frozen=True, kw_only=True)
class ModelDefinedSpec(specs.MLAAttentionSpec):
    """A class that the connector cannot know."""


def compressed_layer(**page: Any) -> Any:
    spec_class = specs.MLAAttentionSpec if page["max_tp_shards"] else ModelDefinedSpec
    spec = spec_class(**page, head_size_v=0)
    return managers.FullAttentionManager.layer_config(spec)


def recurrent_layer(num_draft_tokens: int, has_checkpoints: bool, **page: Any) -> Any:
    """Returns what a recurrent layer reports about its cache."""
    blocks = {
        "num_speculative_blocks": num_draft_tokens,
        "num_prefill_checkpoint_blocks": int(has_checkpoints),
        "prefill_checkpoint_alignment": 1 if has_checkpoints else None,
    }
    spec = specs.MambaSpec(**page)
    return managers.MambaManager.layer_config(spec, **blocks, enable_prefix_caching=True)


def runner_output(sampled: dict[str, list[int]]) -> ModelRunnerOutput:
    return ModelRunnerOutput(req_ids=[*sampled], sampled_token_ids=[*sampled.values()])
