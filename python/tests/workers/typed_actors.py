"""Hosts actors with annotated values and long methods. The tests import it for typed handles."""

import asyncio
import enum
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

import pydantic

import starling


class Priority(enum.Enum):
    LOW = 1
    HIGH = 2


class Task(pydantic.BaseModel):
    title: str
    priority: Priority = Priority.LOW
    due: datetime | None = None


@dataclass
class Backlog:
    tasks: list[Task] = field(default_factory=list)
    peer: "Board | None" = None


@starling.actor("board", durable=True)
class Board:
    state: Backlog

    def __init__(self) -> None:
        self.state = Backlog()

    async def add(self, task: Task) -> Backlog:
        self.state.tasks.append(task)
        return self.state

    async def add_elsewhere(self, task: Task) -> None:
        """Only the next process accepts the reminder."""
        reminder = starling.myself(self).add_unless(task, pid=os.getpid())
        starling.current_actor().send_after(0, reminder)

    async def add_unless(self, task: Task, *, pid: int) -> None:
        assert pid != os.getpid()
        await self.add(task)

    async def remind_wrongly(self, *, is_local_call: bool) -> None:
        target = self if is_local_call else starling.myself(self)
        starling.current_actor().send_after(0, target.add({"priority": 1}))

    async def link(self, peer: "Board") -> None:
        self.state.peer = peer

    async def titles_of_peer(self) -> list[str]:
        return [task.title async for task in self.state.peer.tasks()]

    async def tasks(self) -> AsyncIterator[Task]:
        for task in self.state.tasks:
            yield task

    def priorities(self) -> Iterator[Priority]:
        yield from (task.priority for task in self.state.tasks)

    async def break_annotation(self) -> Task:
        return {"title": 1}


async def wait_for_file(name: str) -> None:
    while not Path(name).exists():
        await asyncio.sleep(0.01)


@starling.actor("job", durable=True)
class Job:
    state: list[str]

    def __init__(self) -> None:
        self.state = []

    async def run(self, *, fails: bool = False) -> None:
        self.state.append("saved")
        await starling.current_actor().checkpoint()
        self.state.append("unsaved")
        Path("waiting").touch()
        await wait_for_file("release")
        if fails:
            raise ValueError("injected")

    async def undo_checkpoint(self) -> None:
        self.state.append("undone")
        await starling.current_actor().checkpoint()
        self.state.pop()

    async def fail_with_timers(self) -> None:
        context = starling.current_actor()
        context.send_after(0, starling.myself(self).append("saved timer"))
        await context.checkpoint()
        context.send_after(0, starling.myself(self).append("unsaved timer"))
        raise ValueError("injected")

    async def ignore_refused_timers(self) -> None:
        context = starling.current_actor()
        self.state.append("unsaved")
        for _ in range(1025):
            context.send_after(3600, starling.myself(self).append("timer"))
        with suppress(starling.CallError):
            await context.checkpoint()

    async def fan_out(self, count: int) -> AsyncIterator[int]:
        """Yields while its tasks save checkpoints, and leaves a canceled one in flight."""

        async def step(number: int) -> None:
            self.state.append(str(number))
            await starling.current_actor().checkpoint()

        for finished in asyncio.as_completed([step(number) for number in range(count)]):
            await finished
            yield len(self.state)

        abandoned = asyncio.create_task(step(count))
        await asyncio.sleep(0)
        abandoned.cancel()
        with suppress(asyncio.CancelledError):
            await abandoned

    async def time_left_around_checkpoint(self) -> None:
        before = starling.time_left()
        await asyncio.sleep(0.2)
        await asyncio.gather(starling.current_actor().checkpoint())
        self.state = [str(before), str(starling.time_left())]

    async def append(self, step: str) -> list[str]:
        self.state.append(step)
        return self.state

    @starling.read_only
    async def steps(self) -> list[str]:
        return self.state

    @starling.read_only
    async def stream_steps(self) -> AsyncIterator[str]:
        for step in self.state:
            yield step

    @starling.read_only
    async def write(self, what: str) -> None:
        context = starling.current_actor()
        match what:
            case "state":
                self.state.append("written")
            case "timer":
                context.send_after(0, starling.myself(self).append("written"))
            case "checkpoint":
                await context.checkpoint()
            case "delete":
                context.delete()


@starling.actor("hasty", durable=True, handler_timeout=1)
class Hasty(Job):
    pass


if __name__ == "__main__":
    starling.run(Board, Job, Hasty)
