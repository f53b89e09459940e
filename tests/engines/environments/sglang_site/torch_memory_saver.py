"""Lets SGLang run `--enable-memory-saver` on a CPU. It then holds requests, but frees nothing."""

import os
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace


def configure_subprocess(*args: object, **kwargs: object) -> nullcontext[None]:
    return nullcontext()


def pause(*args: object, **kwargs: object) -> None:
    """SGLang has no route that reveals its sleep, so $MEMORY_SAVER_FILE exists meanwhile."""
    if path := os.environ.get("MEMORY_SAVER_FILE"):
        Path(path).touch()


def resume(*args: object, **kwargs: object) -> None:
    if path := os.environ.get("MEMORY_SAVER_FILE"):
        Path(path).unlink(missing_ok=True)


torch_memory_saver = SimpleNamespace(
    enabled=True,
    pause=pause,
    resume=resume,
    **dict.fromkeys(["region", "cuda_graph", "disable"], configure_subprocess),
)
