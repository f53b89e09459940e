"""Starling's connector, which overlooks changes while the file `$STARLING_TEST_UNFENCED` exists."""

import os

from starling.vllm import fence
from starling.vllm.connector import StarlingConnector

__all__ = ["StarlingConnector"]

_find_fence = fence._find_fence
fence._find_fence = lambda core: (
    None if os.path.exists(os.environ["STARLING_TEST_UNFENCED"]) else _find_fence(core)
)
