"""Checks that an engine's KV pages can be shared, and collects the layout digest's inputs."""

import json
import os
from pathlib import Path
from typing import Any

import sglang
import torch
from sglang.srt import runtime_context as context

from starling.connector.client import Message
from starling.connector.errors import UnsupportedEngineError
from starling.connector.weights import WeightLoader, find_snapshot, without_paths

# The releases on which tests/engines/test_sglang_connector.py has passed. Any other is used if it
# passes the node's self-check.
QUALIFIED = ("1.0.",)
# These load nothing but the checkpoint at `--model-path`.
CHECKPOINT_FORMATS = {"auto", "pt", "safetensors", "fastsafetensors", "gguf", "mistral", "layered"}


def check_release() -> str | None:
    """Returns a reason for `starling status` unless the release is qualified."""
    version = str(sglang.__version__)
    if version.startswith(QUALIFIED):
        return None
    return f"SGLang {version} is not qualified, and has passed only the self-check"


def has_hooks() -> bool:
    """Returns whether this release has the methods that `linker.py` wraps."""
    # These modules import the linkers.
    from sglang.srt.managers.scheduler import Scheduler
    from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache

    return hasattr(Scheduler, "init_request_dispatcher") and all(
        hasattr(UnifiedRadixCache, name)
        for name in ("init_cache_linker", "checkpoint_into_tree", "check_hicache_events")
    )


def check_config(params: Any, model: Any) -> None:
    if not has_hooks():
        raise UnsupportedEngineError("this SGLang has changed its scheduler; upgrade Starling")

    parallel = context.get_parallel()
    allocator = type(params.token_to_kv_pool_allocator).__name__
    obstacles = {
        "a disabled radix cache": params.disable,
        "sliding-window or recurrent layers": len(params.tree_slots) != 1,
        "ranks on several machines (--nnodes)": parallel.nnodes > 1,
        "pipeline parallelism (--pp-size)": params.pp_size > 1,
        "context parallelism": params.attn_cp_size * parallel.dcp_size > 1,
        "--speculative-algorithm": context.get_spec().speculative_algorithm,
        "--disaggregation-mode": context.get_disagg().disaggregation_mode != "null",
        # A loaded page would report the experts of the tokens that it held before.
        "--enable-return-routed-experts": context.get_server_args().enable_return_routed_experts,
        "diffusion models": context.get_server_args().dllm_algorithm,
        "encoder models": model.is_encoder_decoder or not model.is_generation,
        allocator: allocator not in ("TokenToKVPoolAllocator", "PagedTokenToKVPoolAllocator"),
    }
    for feature, is_used in obstacles.items():
        if is_used:
            raise UnsupportedEngineError(f"the connector does not support {feature} in SGLang")


def describe_numerics(model: Any) -> Message:
    """Returns the settings that change KV values computed from the same weights and tokens."""
    architecture = json.dumps(without_paths(model.hf_config.to_dict()), default=str)
    scales = context.get_model().quantization_param_path
    arguments = context.get_server_args()
    return {
        "sglang": sglang.__version__,
        "architecture": architecture,
        "dtype": str(model.dtype),
        "quantization": [model.quantization, scales and Path(scales).read_text()],
        "context_length": model.context_len if "longrope" in architecture else None,
        "implementation": arguments.model_impl,
        # The GPU determines the default backends.
        "gpu": torch.cuda.is_available() and torch.cuda.get_device_capability(),
        "backends": [
            arguments.attention_backend,
            arguments.prefill_attention_backend,
            arguments.decode_attention_backend,
        ],
    }


def create_loader() -> WeightLoader:
    settings = context.get_model()
    if settings.load_format not in CHECKPOINT_FORMATS or "://" in settings.model_path:
        return WeightLoader(None)
    if os.path.exists(settings.model_path):
        return WeightLoader(settings.model_path)

    try:
        snapshot = find_snapshot(settings.model_path, settings.revision)
    except ValueError:  # Not the name of a repository.
        snapshot = None
    return WeightLoader(settings.model_path, snapshot.name if snapshot else None)
