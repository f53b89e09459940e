"""A durable actor that lists its entries. Every release's Python package must be able to run it.

Usage: ledger.py serve | KEY METHOD [JSON_ARGUMENT...]
"""

import asyncio
import json
import os
import sys

import starling


@starling.actor("ledger", durable=True)
class Ledger:
    def __init__(self) -> None:
        self.state: list[str] = []

    async def add(self, entry: str) -> None:
        if entry not in self.state:
            self.state.append(entry)

    async def entries(self) -> list[str]:
        return self.state

    async def remind(self, seconds: float, entry: str) -> None:
        context = starling.current_actor()
        context.send_after(seconds, context.myself.deliver(entry))

    async def deliver(self, entry: str) -> None:
        """Writes to another key, which a test can read without activating this one."""
        if os.environ.get("LEDGER_HOLDS_REMINDERS"):
            raise RuntimeError("the reminder stays pending")
        await starling.get_actor("ledger", "delivered").add(entry)


async def call(key: str, method: str, *arguments: str) -> None:
    actor = starling.get_actor("ledger", key)
    print(json.dumps(await getattr(actor, method)(*map(json.loads, arguments))))


if sys.argv[1] == "serve":
    starling.run(Ledger)
else:
    asyncio.run(call(*sys.argv[1:]))
