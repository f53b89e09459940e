"""Finds the checkpoint from which vLLM has loaded its weights."""

from __future__ import annotations

from typing import TYPE_CHECKING

from starling.connector.weights import WeightLoader

if TYPE_CHECKING:
    from vllm.config import ModelConfig


def create_loader(model: ModelConfig, load_format: str) -> WeightLoader:
    # Random weights, or weights streamed from object storage.
    if load_format == "dummy" or model.model_weights:
        return WeightLoader(None)

    # vLLM replaces the revision of a model from the Hub with a string that knows its commit.
    is_resolved = type(model.revision).__name__ == "ResolvedRevision"
    return WeightLoader(model.model, model.revision.resolved if is_resolved else None)
