"""The actor of durable_calls.py. Given a workload and a duration, calls it and prints the calls per second."""

import asyncio
import json
import sys
import time
import uuid
from typing import Any

import starling

WARM_UP_SECONDS = 0.3
DAY_SECONDS = 86_400


@starling.actor("document", durable=True)
class Document:
    def __init__(self) -> None:
        self.state: dict[str, Any] = {"revision": 0, "text": ""}

    async def update(self, size: int) -> None:
        self.state = {"revision": self.state["revision"] + 1, "text": "x" * size}

    async def update_and_expire(self, size: int) -> None:
        await self.update(size)
        context = starling.current_actor()
        # A time of its own for each call, as if the calls were a second apart.
        context.send_after(DAY_SECONDS + self.state["revision"], context.myself.size(0), name="expiry")

    async def size(self, _: int) -> int:
        return len(self.state["text"])


async def measure(workload: dict[str, Any], seconds: float) -> float:
    async def call_until(key: str, end: float) -> int:
        count = 0
        while time.perf_counter() < end:
            actor = starling.get_actor("document", uuid.uuid4().hex if workload["new_keys"] else key)
            await getattr(actor, workload["method"])(workload["state_bytes"])
            count += 1
        return count

    keys = [uuid.uuid4().hex for _ in range(workload["callers"])]
    await asyncio.gather(*(starling.get_actor("document", key).update(workload["state_bytes"]) for key in keys))
    for duration in (WARM_UP_SECONDS, seconds):
        began = time.perf_counter()
        counts = await asyncio.gather(*(call_until(key, began + duration) for key in keys))
    return sum(counts) / (time.perf_counter() - began)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        print(asyncio.run(measure(json.loads(sys.argv[1]), float(sys.argv[2]))))
    else:
        starling.run(Document)
