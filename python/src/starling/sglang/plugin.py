"""Adjusts the arguments of an SGLang that has Starling's linker, once SGLang knows the model.

The node adds the linker's flags without knowing the model or the attention backend. Some of those
do not start with a linker, and some need a page size of their own. Every SGLang next to this
package loads the plugin, whatever its release, so SGLang's modules are imported late.
"""

import functools
from collections.abc import Callable
from typing import Any

from starling.connector.client import logger

from .layout import MIN_PAGE_SIZE

# These work with any page size.
PAGED_BACKENDS = {"fa3", "flashinfer", "triton", "torch_native"}

# Maps SGLang's arguments and its `ModelConfig` to the arguments to override.
Rule = Callable[[Any, Any], dict[str, object]]


def register() -> None:
    try:
        from sglang.srt.arg_groups.resolution_hooks import register_resolution_hook
    except ImportError:
        return

    # Each rule runs before the named step of SGLang's argument resolution.
    for step, rule in (
        ("handle_model_specific_adjustments", check_model),
        # Models and backends have chosen their page sizes by now, and the default of 1 follows.
        ("handle_platform_kv_cache_dtype_compatibility", choose_page_size),
        ("handle_hicache", check_prefix_cache),
    ):
        register_resolution_hook(step)(functools.partial(_apply, rule))


def check_model(arguments: Any, model: Any) -> dict[str, object]:
    from sglang.srt.configs.model_config import is_deepseek_dsa

    if any(name.startswith("Ernie5_5") for name in model.hf_config.architectures or ()):
        return _remove_linker("SGLang does not start ERNIE 5.5 with a linker")
    if is_deepseek_dsa(model.hf_config):
        return _remove_linker("a linker would enlarge the cache of sparse attention")
    if model.full_attention_layer_ids == []:
        return _remove_linker("a model with only sliding-window layers needs another prefix cache")
    return {}


def check_prefix_cache(arguments: Any, model: Any) -> dict[str, object]:
    # SGLang also sets this itself, for example for deterministic inference with FlashInfer.
    return _remove_linker("the radix cache is off") if arguments.disable_radix_cache else {}


def choose_page_size(arguments: Any, model: Any) -> dict[str, object]:
    from sglang.srt.arg_groups.model_override_base import attention_backends_of
    from sglang.srt.configs.hybrid_arch import mambaish_config

    has_plain_cache = model.is_generation and not (
        model.is_encoder_decoder or model.is_hybrid_swa or mambaish_config(model)
    )
    accepts_pages = (
        PAGED_BACKENDS.issuperset(attention_backends_of(arguments))
        # -1 turns chunking off.
        and max(arguments.chunked_prefill_size, 0) % MIN_PAGE_SIZE == 0
        and not (arguments.speculative_algorithm or arguments.dllm_algorithm)
        and not (arguments.disable_radix_cache or arguments.disable_hybrid_swa_memory)
        and arguments.attn_cp_size * arguments.dcp_size == 1
    )
    if arguments.page_size is None and has_plain_cache and accepts_pages:
        logger.info("Starling: using --page-size %d for the KV connector", MIN_PAGE_SIZE)
        return {"page_size": MIN_PAGE_SIZE}
    return {}


def _remove_linker(reason: str) -> dict[str, object]:
    logger.error("Starling: KV transfer and offloading are disabled: %s", reason)
    return {"enable_unified_cache_external_linker": False}


def _apply(rule: Rule, server_args: Any, run_step: Callable[[Any], None]) -> None:
    config = getattr(server_args, "unified_cache_external_linker_config", None)
    if isinstance(config, dict) and config.get("linker") == "StarlingLinker":
        try:
            from sglang.srt.arg_groups.model_override_base import model_config_of, resolving_view
            from sglang.srt.arg_groups.overrides import declare_resolution

            arguments = resolving_view(server_args)
            if arguments.enable_unified_cache_external_linker:
                overrides = rule(arguments, model_config_of(server_args))
                declare_resolution(server_args, "starling", **overrides)
        except Exception as error:  # An exception in a hook stops the engine.
            logger.warning("Starling: cannot adjust SGLang's arguments: %r", error)

    run_step(server_args)
