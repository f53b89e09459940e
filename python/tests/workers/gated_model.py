"""Serves a model that records each prompt, and completes `gated` only once `release` exists."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import starling


@starling.model("gated")
async def gated(request: starling.GenerateRequest) -> AsyncIterator[str]:
    prompt = request.messages[-1]["content"]
    with Path("prompts").open("a") as prompts:
        print(ascii(prompt), file=prompts)

    while prompt == "gated" and not Path("release").exists():
        await asyncio.sleep(0.01)
    yield prompt.upper()


starling.run(gated)
