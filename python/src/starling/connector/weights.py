"""Describes the files from which an engine loads weights. The node hashes them."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from .client import Message

WEIGHT_SUFFIXES = {".safetensors", ".bin", ".pt", ".pth", ".gguf"}
# The limit of the safetensors format.
MAX_HEADER_BYTES = 100_000_000


def describe_files(name: str) -> Message:
    """Returns the node's `LoadedFiles`. It has no `stats` unless `name` is a readable path."""
    root = Path(os.path.abspath(name))
    try:
        paths = root.iterdir() if root.is_dir() else [root]
        stats = {
            str(path): path.stat()
            for path in paths
            if path.suffix in WEIGHT_SUFFIXES or path.name == "adapter_config.json"
        }
    except OSError:
        stats = {}

    return {
        "path": str(root) if stats else name,
        "stats": {path: [stat.st_size, stat.st_mtime_ns] for path, stat in stats.items()},
    }


class WeightLoader:
    """Follows an engine's loads. Sources are the node's `WeightSource`, or None if unknown."""

    def __init__(self, name: str | None, hub_commit: str | None = None) -> None:
        """`name` is a path or a Hub repository, or None if no checkpoint holds the weights."""
        self._name = name or ""
        self._structure: Any = None
        self._hub_source: Message | None = None
        self.startup_source: Message | None = None
        if name is None:
            return

        if hub_commit:
            self._hub_source = {"hub_commit": f"{name}@{hub_commit}"}
            self.startup_source = self._hub_source
            self._structure = _read_structure(find_snapshot(name, hub_commit))
        elif (files := describe_files(self._name))["stats"]:
            self.startup_source = {"files": files}
            self._structure = _read_structure(Path(self._name))

    def begin_reload(self, path: str | None) -> Message | None:
        """Returns the source that a reload from `path`, or else the last path, will leave."""
        if path is not None:
            self._name = path
            self._hub_source = None
        if self._hub_source:
            return self._hub_source

        # A reload keeps the engine's configuration, and any tensor that the checkpoint lacks.
        if self._structure is None or _read_structure(Path(self._name)) != self._structure:
            return None
        return {"files": describe_files(self._name)}


def find_snapshot(repository: str, revision: str | None) -> Path | None:
    """Returns a model's directory in the Hub cache, whose name is its commit."""
    from huggingface_hub import try_to_load_from_cache

    config = try_to_load_from_cache(repository, "config.json", revision=revision)
    return Path(config).parent if isinstance(config, str) else None


def _read_structure(directory: Path | None) -> Any:
    """Returns a checkpoint's configuration and tensor names, or None if they cannot be read."""
    if directory is None:
        return None

    names: set[str] = set()
    try:
        config = without_paths(json.loads((directory / "config.json").read_text()))
        for path in directory.glob("*.safetensors"):
            with path.open("rb") as file:
                size = min(int.from_bytes(file.read(8), "little"), MAX_HEADER_BYTES)
                names.update(json.loads(file.read(size)))
    except (OSError, ValueError):
        return None
    return (config, names - {"__metadata__"}) if names else None


def without_paths(value: Any) -> Any:
    """Sorts a model configuration and removes the entries that depend on the installation."""
    if not isinstance(value, dict):
        return value
    ignored = ("_name_or_path", "transformers_version")
    return {key: without_paths(value[key]) for key in sorted(value, key=str) if key not in ignored}
