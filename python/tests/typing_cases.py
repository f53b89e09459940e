"""What a type checker must know of a typed handle. `test_typing.py` checks this file.

An unused `type: ignore` is an error, so each one asserts that its line is refused.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any

from typing_extensions import assert_type

import starling


@dataclass
class Reply:
    text: str


@starling.actor("agent", durable=True)
class Agent:
    async def ask(self, text: str, *, effort: int = 1) -> Reply:
        context = starling.current_actor()
        context.send_after(5, starling.myself(self).ask("again"))
        context.send_after(5, starling.myself(self).ask(5))  # type: ignore[arg-type]
        context.send_after(5, context.myself.anything())
        await context.checkpoint()
        return Reply(text)

    @starling.read_only
    async def history(self) -> AsyncIterator[Reply]:
        yield Reply("")

    @starling.uncancellable
    async def delegate(self, helper: "Agent") -> "Agent":
        return helper

    def count(self, word: str) -> int:
        return 0

    def words(self) -> Iterator[str]:
        yield ""


async def accepted(agent: Agent) -> None:
    assert_type(starling.get_actor(Agent, "k"), Agent)
    assert_type(await agent.ask("why", effort=2), Reply)
    assert_type(await asyncio.create_task(agent.ask("why")), Reply)
    assert_type([reply async for reply in agent.history()], list[Reply])
    assert_type(await agent.delegate(agent), Agent)
    assert_type(await starling.as_async(agent.count)("a"), int)
    assert_type([word async for word in starling.as_async(agent.words)()], list[str])
    await starling.send(agent.ask("why"))

    untyped = starling.get_actor("agent", "k")
    assert_type(untyped, starling.ActorRef)
    assert_type(await untyped.anything(1), Any)
    await untyped.anything(1).send()
    await starling.send(untyped.anything(1))


async def refused() -> None:
    agent = starling.get_actor(Agent, "k")
    await agent.tell("why")  # type: ignore[attr-defined]
    await agent.ask(1)  # type: ignore[arg-type]
    await agent.ask()  # type: ignore[call-arg]
    await agent.ask("why", speed=2)  # type: ignore[call-arg]
    await agent.delegate("k")  # type: ignore[arg-type]
    await starling.as_async(agent.count)(1)  # type: ignore[arg-type]
    await starling.send(agent.ask)  # type: ignore[arg-type]
    print((await agent.ask("why")).txt)  # type: ignore[attr-defined]
