"""The Python actor and its caller in actor_calls.py, which describes their protocol."""

import asyncio
import json
import sys
import time

import starling

KIND = "python-reader"


@starling.actor(KIND)
class Reader:
    async def read(self, text: str) -> int:
        return len(text)


async def call_until(key: str, text: str, end: float) -> int:
    actor = starling.get_actor(KIND, key)
    count = 0
    while count == 0 or time.perf_counter() < end:
        await actor.read(text)
        count += 1
    return count


async def run_caller() -> None:
    while line := await asyncio.to_thread(sys.stdin.readline):
        load = json.loads(line)
        end = time.perf_counter() + load["seconds"]
        calls = (call_until(str(key), load["text"], end) for key in range(load["callers"]))
        print(sum(await asyncio.gather(*calls)), flush=True)


if __name__ == "__main__":
    if sys.argv[1] == "host":
        starling.run(Reader)
    else:
        asyncio.run(run_caller())
