"""A vLLM platform without a device. Unlike the CPU platform, it changes no scheduler flag."""

import logging

import vllm.platforms
from vllm.platforms.interface import Platform, PlatformEnum


class StandInPlatform(Platform):
    _enum = PlatformEnum.UNSPECIFIED
    device_type = "cpu"

    @classmethod
    def support_hybrid_kv_cache(cls) -> bool:
        return True


def activate() -> None:
    """Call this before importing the rest of vLLM."""
    # vLLM warns about the small sizes at every start of an engine, and dumps a step that fails.
    logging.getLogger("vllm").setLevel(logging.CRITICAL)
    logging.getLogger("vllm.starling").setLevel(logging.ERROR)
    vllm.platforms.current_platform = StandInPlatform()
