"""KV connector that lets the local Starling node save and load an SGLang engine's KV pages."""

from typing import Any


def __getattr__(name: str) -> Any:
    # Imported lazily, so that the other modules of this package work without SGLang.
    if name == "StarlingLinker":
        from .linker import StarlingLinker

        return StarlingLinker
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
