"""Usage: scripted_actors.py [durable] [newer] [migrated]. Hosts the actors that the tests call."""

import asyncio
import builtins
import functools
import os
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import starling

MAX_RUNNING = 512
process_is_full = asyncio.Event()


@dataclass
class Totals:
    amounts: list[int] = field(default_factory=list)


@starling.actor("tally", durable="durable" in sys.argv)
class Tally:
    state: Totals
    num_adding = 0

    def __init__(self) -> None:
        self.state = Totals()

    async def stopped(self) -> None:
        Path(f"stopped-{starling.current_actor().key}").touch()

    async def add(self, amount: int) -> int:
        # Loses updates unless the requests run one at a time.
        amounts = [*self.state.amounts, amount]
        await asyncio.sleep(0)
        self.state.amounts = amounts
        return sum(amounts)

    def scale(self, *, by: int, plus: int = 0) -> int:
        return sum(self.state.amounts) * by + plus

    def pid(self) -> int:
        return os.getpid()

    def add_and_fail(self) -> None:
        self.state.amounts.append(1_000)
        raise ValueError("injected")

    def add_later(self, amount: int) -> None:
        context = starling.current_actor()
        context.send_after(0.01, context.myself.add(amount))

    def write_tenant(self, *, later: bool) -> None:
        context = starling.current_actor()
        if later:
            context.send_after(0.01, context.myself.write_tenant(later=False))
        else:
            Path(f"tenant-{starling.current_context().tenant}").touch()

    def add_with_too_many_timers(self) -> None:
        self.state.amounts.append(1_000)
        context = starling.current_actor()
        for _ in range(1_100):
            context.send_after(60, context.myself.pid())

    def add_unchecked(self, amount):  # type: ignore[no-untyped-def]
        self.state.amounts.append(amount)

    async def fail_nested(self) -> None:
        await starling.call("missing")

    async def await_canceled(self) -> None:
        future = asyncio.get_running_loop().create_future()
        future.cancel()
        await future

    async def write_time_left(self) -> None:
        Path("time-left").write_text(str(starling.time_left()))

    async def step(self, count: int) -> None:
        await wait_for_release()
        self.state.amounts.append(1)
        if count > 1:
            await starling.current_actor().myself.step(count - 1).send()

    def myself(self) -> starling.ActorRef:
        return starling.current_actor().myself

    def stop(self) -> None:
        starling.current_actor().stop()

    async def count(self, end: int) -> AsyncIterator[int]:
        for number in range(end):
            yield number

    async def hold(self) -> AsyncIterator[str]:
        yield "held"
        await wait_for_release()
        self.state.amounts.append(1)

    async def add_to(self, *, key: str, amount: int) -> Any:
        Tally.num_adding += 1
        if Tally.num_adding == MAX_RUNNING:
            process_is_full.set()
        await process_is_full.wait()
        return await starling.get_actor("tally", key).add(amount)

    async def context_of(self, key: str) -> Any:
        if key == starling.current_actor().key:
            return starling.current_context(), starling.time_left()
        return await starling.get_actor("tally", key).context_of(key)


@starling.actor("ticker")
class Ticker:
    """Its timer fires without a pause, so there is always one in flight."""

    def started(self) -> None:
        self._arm(os.getpid())

    def tick(self, armed_by: int) -> None:
        Path(f"tick-{armed_by}-{os.getpid()}").touch()
        self._arm(armed_by)

    def fail(self) -> None:
        raise ValueError("injected")

    def _arm(self, armed_by: int) -> None:
        context = starling.current_actor()
        context.send_after(0, context.myself.tick(armed_by))


def logged(method: Any) -> Any:
    return functools.wraps(method)(lambda *args: method(*args))


async def wait_for_release() -> None:
    while not Path("release").exists():
        await asyncio.sleep(0.01)


@dataclass
class Profile:
    name: str = ""
    friend: starling.ActorRef | None = None
    if "newer" in sys.argv:
        email: str = ""


@starling.actor(
    "user",
    durable="durable" in sys.argv,
    version=int("migrated" in sys.argv),
    migrate=lambda version, old: Profile(f"{old['email']} of version {version}"),
)
class User:
    state: Profile

    def __init__(self) -> None:
        self.state = Profile()

    def stopped(self) -> None:
        self.state.name = self.state.name.replace("running", "stopped")
        if self.state.name == "doomed":
            try:
                self.delete()
            except RuntimeError as error:
                Path("refused").write_text(str(error))

    def update(self, **fields: Any) -> Profile:
        vars(self.state).update(fields)
        return self.state

    def delete(self) -> None:
        starling.current_actor().delete()

    def echo(self, first: Any, /, second: int = 0, *rest: int, **named: Any) -> Iterator[Any]:
        yield from (first, second, rest, named)

    def identity(self, value: Any) -> Any:
        return value

    def throw(self, name: str) -> None:
        raise getattr(builtins, name)("injected")

    async def throw_in_task(self, name: str) -> None:
        await asyncio.create_task(asyncio.to_thread(self.throw, name))

    def read_file(self, name: str) -> str:
        return Path(name).read_text()

    async def call_itself_in_task(self, wait: str) -> None:
        task = asyncio.create_task(starling.current_actor().myself.update())
        match wait:
            case "gather":
                await asyncio.gather(task)
            case "wait_for":
                await asyncio.wait_for(task, 600)
        await task

    async def rename_in_background(self, through: starling.ActorRef) -> None:
        context = starling.current_actor()

        async def rename() -> None:
            await asyncio.gather(through.relay([context.myself], "rename_slowly"))
            try:
                context.delete()
            except RuntimeError:
                Path("refused").touch()

        self.tasks = {task := asyncio.create_task(rename())}
        task.add_done_callback(self.tasks.discard)
        await wait_for_release()

    async def relay(self, through: list[starling.ActorRef], request: Any) -> Any:
        first, *rest = through
        return await (first.relay(rest, request) if rest else first(request))

    @logged
    async def rename_slowly(self) -> None:
        self.state.name = "renamed"
        Path(f"waiting-{starling.current_actor().key}").touch()
        await wait_for_release()

    @starling.uncancellable
    async def rename_regardless(self) -> None:
        await self.rename_slowly()

    def set_alarm(self) -> None:
        context = starling.current_actor()
        context.cancel_timer(context.send_after(0, context.myself.delete()))
        context.send_after(0, context.myself.ring(os.getpid()))

    def ring(self, set_by: int) -> None:
        assert set_by != os.getpid()
        Path("rang").touch()


starling.run(Tally, Ticker, User)
