"""A counter per key. `counter.py` hosts the counters, and `counter.py KEY` adds one."""

import asyncio
import sys

import starling


@starling.actor("counter")
class Counter:
    def __init__(self) -> None:
        self.count = 0

    async def add(self, amount: int) -> int:
        self.count += amount
        return self.count


async def add_one(key: str) -> None:
    print(await starling.get_actor("counter", key).add(1))


if len(sys.argv) == 1:
    starling.run(Counter)
else:
    asyncio.run(add_one(sys.argv[1]))
