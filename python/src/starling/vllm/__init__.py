"""KV connector that lets the local Starling node save and load a vLLM engine's KV blocks."""

from typing import Any


def __getattr__(name: str) -> Any:
    # Imported lazily, so that the other modules of this package work without vLLM.
    if name == "StarlingConnector":
        from .connector import StarlingConnector

        return StarlingConnector
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
