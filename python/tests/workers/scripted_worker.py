"""Usage: scripted_worker.py NAME [OPTIONS_JSON]

Serves the model NAME and the endpoint test/NAME/run. A request names the behavior to show.
Files in the working directory report progress and release held requests.
"""

import asyncio
import contextlib
import itertools
import json
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import starling

NAME = sys.argv[1]
OPTIONS = json.loads(sys.argv[2]) if len(sys.argv) > 2 else {}


async def run(request: Any) -> AsyncIterator[Any]:
    command = request.prompt if isinstance(request, starling.GenerateRequest) else request

    try:
        match command:
            case "hold":
                yield "held"
                Path("held").touch()
                while not Path("release").exists():
                    await asyncio.sleep(0.01)
                yield "released"
            case "flood":
                for count in itertools.count():
                    Path(f"yielded-{count}").touch()
                    yield "x" * 65536
            case "raise":
                yield "partial"
                raise KeyError("secret")
            case "ignore cancellation":
                yield "held"
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.Future()
                yield "unread"
            case "raise cancellation":
                raise asyncio.CancelledError
            case "reject":
                raise starling.InvalidRequest("try another prompt")
            case "wrong type":
                yield 1.5
            case "wrong token":
                yield [1 << 30]
            case "tokens":
                yield request.token_ids
            case "context":
                yield starling.current_context()
            case "nested":
                yield starling.current_context()
                async for context in starling.call(f"test/{NAME}/run", "context"):
                    yield context
            case _:
                yield command
    finally:
        if command in ("hold", "flood", "ignore cancellation"):
            await asyncio.sleep(0.01)
            Path(f"closed-{os.getpid()}").touch()


drain_timeout = OPTIONS.pop("drain_timeout", 120)
starling.run(
    starling.endpoint(f"test/{NAME}/run", max_concurrency=OPTIONS.get("max_concurrency", 256))(run),
    starling.model(NAME, **OPTIONS)(run),
    drain_timeout=drain_timeout,
)
