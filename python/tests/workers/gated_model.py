"""Serves a model that records each question, and answers `gated` only once `release` exists."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import starling


@starling.model("gated")
async def gated(request: starling.GenerateRequest) -> AsyncIterator[str]:
    question = request.messages[-1]["content"]
    with Path("questions").open("a") as questions:
        print(ascii(question), file=questions)

    while question == "gated" and not Path("release").exists():
        await asyncio.sleep(0.01)
    yield question.upper()


starling.run(gated)
