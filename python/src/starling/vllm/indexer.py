"""Locates the indexer of a model with sparse attention, for the node's self-check.

An indexer selects the tokens to attend to, and selects all of a short prompt. Wrong indexer pages
therefore show only on a long one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from starling.connector.errors import UnsupportedEngineError

# That of DeepSeek V3.2. It is only an estimate: the check fails unless its control has an effect.
DEFAULT_TOP_K = 2048


def describe_indexer(
    model: Any, specs: Mapping[str, Any], page_sizes: Mapping[str, int], block_size: int
) -> dict[str, Any] | None:
    """Returns the node's `Indexer`, or None if no prompt depends on an indexer.

    `page_sizes` has the bytes of each layer in a full-attention block, in order. `specs` has the
    cache specs of the layers, or with pipeline parallelism of some.
    """
    top_k = max(_find_top_k(model.hf_text_config.to_dict(), block_size), default=None)
    if top_k is not None and model.max_model_len <= top_k:
        return None

    pages: list[Sequence[int]] = []
    offset = 0
    tokens_per_key = 1
    for name, size in page_sizes.items():
        spec = specs.get(name)
        # Only some models declare the role.
        if "index" in name or getattr(spec, "cache_role", None) == "indexer":
            pages.append((offset, size))
            tokens_per_key = max(tokens_per_key, int(getattr(spec, "tokens_per_state", 1)))
        offset += size

    if pages:
        return {"num_dense_tokens": (top_k or DEFAULT_TOP_K) * tokens_per_key, "pages": pages}
    if top_k is not None:
        raise UnsupportedEngineError(
            "the self-check cannot find the KV cache of this model's sparse-attention indexer"
        )
    return None


def _find_top_k(settings: Mapping[str, Any], block_size: int) -> Iterator[int]:
    """Yields how many keys are selected. Kimi nests the setting, and MiniMax counts blocks."""
    for key, value in settings.items():
        if isinstance(value, dict):
            yield from _find_top_k(value, block_size)
        elif key in ("index_topk", "index_topk_blocks") and isinstance(value, int) and value > 0:
            yield value * (block_size if key == "index_topk_blocks" else 1)
