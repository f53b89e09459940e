"""Lets SGLang run `--enable-memory-saver` on a CPU. It then holds requests, but frees nothing."""

from contextlib import nullcontext
from types import SimpleNamespace


def configure_subprocess(*args: object, **kwargs: object) -> nullcontext[None]:
    return nullcontext()


torch_memory_saver = SimpleNamespace(
    enabled=True,
    **dict.fromkeys(["region", "cuda_graph", "disable", "pause", "resume"], configure_subprocess),
)
