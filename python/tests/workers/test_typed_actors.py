"""Typed handles, checkpoints and read-only methods, behind a real node."""

import asyncio
import re
import subprocess
import sys
from collections.abc import AsyncIterable, Awaitable
from datetime import datetime, timedelta, timezone
from pathlib import Path
from textwrap import indent
from typing import Any, TypeVar

import pytest
from local_node import ROOT, TIMEOUT, Node, wait_until
from typed_actors import Backlog, Board, Hasty, Job, Priority, Task

import starling
from starling import CallError

HERE = Path(__file__).parent
DUE = datetime(2027, 3, 1, 9, tzinfo=timezone(timedelta(hours=2)))
TASK = Task(title="write", priority=Priority.HIGH, due=DUE)

T = TypeVar("T")


def run(awaitable: Awaitable[T]) -> T:
    return asyncio.run(asyncio.wait_for(awaitable, TIMEOUT))


async def collect(stream: AsyncIterable[T]) -> list[T]:
    return [item async for item in stream]


@pytest.fixture
def node(stopped_node: Node) -> Node:
    stopped_node.start("--actor-store", str(stopped_node.home / "store"))
    return stopped_node


def serve(node: Node, kinds: list[str], *command: str | Path) -> subprocess.Popen[bytes]:
    """A call waits only briefly for a host, and a busy machine starts Python slowly."""
    process = node.spawn(*command)
    wait_until(lambda: all(map(node.num_hosts, kinds)))
    return process


def host(node: Node) -> subprocess.Popen[bytes]:
    return serve(node, ["board", "job", "hasty"], sys.executable, HERE / "typed_actors.py")


def kill(node: Node, process: subprocess.Popen[bytes], kind: str) -> None:
    process.kill()
    # A dying process closes its sockets one by one, so it can still be given a call.
    wait_until(lambda: node.num_hosts(kind) == 0)


def get(node: Node, cls: type[T], key: str = "k") -> T:
    return starling.get_actor(cls, key, socket=node.socket)


def test_typed_handle_rebuilds_values_and_an_untyped_one_sees_plain_data(node: Node) -> None:
    host(node)
    board = get(node, Board)

    assert run(board.add(TASK)) == Backlog([TASK])
    assert run(collect(board.tasks())) == run(board.tasks()) == [TASK]
    assert run(collect(starling.as_async(board.priorities)())) == [Priority.HIGH]

    untyped = starling.get_actor("board", "k", socket=node.socket)
    plain = {"title": "write", "priority": 2, "due": "2027-03-01T09:00:00+02:00"}
    assert run(untyped.add(task=plain)) == {"tasks": [plain, plain], "peer": None}


def test_state_and_reminders_keep_their_types_in_the_next_process(node: Node) -> None:
    process = host(node)
    board = get(node, Board)
    peer = get(node, Board, "peer")
    run(starling.send(peer.add(Task(title="review"))))
    run(board.link(peer))
    run(board.add_elsewhere(TASK))
    assert run(board.titles_of_peer()) == ["review"]

    kill(node, process, "board")
    host(node)
    wait_until(lambda: run(board.tasks()) == [TASK])
    assert run(board.titles_of_peer()) == ["review"]

    backlog = run(board.add(TASK))
    assert backlog.tasks[0].due.isoformat() == DUE.isoformat()
    assert run(backlog.peer.tasks()) == [Task(title="review")]


def test_value_that_does_not_fit_is_refused_with_its_place(node: Node) -> None:
    host(node)
    board = get(node, Board)
    wrong: Any = {"title": "a", "priority": 3}

    with pytest.raises(CallError, match=r"Invalid: add: .*`priority`.*argument `task`"):
        run(board.add(wrong))
    with pytest.raises(TypeError, match="`priority`"):
        run(starling.send(board.add(wrong)))
    with pytest.raises(TypeError, match="`title`: Field required"):
        run(board.remind_wrongly(is_local_call=False))
    with pytest.raises(TypeError, match="pass a call on a handle"):
        run(board.remind_wrongly(is_local_call=True))
    with pytest.raises(CallError, match="got one of the kind `job`"):
        run(board.link(get(node, Job)))
    with pytest.raises(AttributeError, match="has no `ad`, only the methods add, "):
        board.ad(TASK)

    with pytest.raises(CallError, match=r"has run, but its reply .*`title`") as raised:
        run(board.break_annotation())
    assert raised.value.may_have_executed
    assert run(board.tasks()) == []


@pytest.mark.parametrize("end", ["return", "exception", "cancellation", "crash"])
def test_reads_see_the_checkpoint_and_a_failure_returns_to_it(node: Node, end: str) -> None:
    process = host(node)
    job = get(node, Job)

    async def read_and_end() -> None:
        running = asyncio.create_task(job.run(fails=end == "exception"))
        await asyncio.to_thread(wait_until, (node.home / "waiting").exists)
        assert await asyncio.gather(*(job.steps() for _ in range(20))) == [["saved"]] * 20
        assert await collect(job.stream_steps()) == ["saved"]
        assert not running.done()

        if end == "cancellation":
            running.cancel()
        elif end == "crash":
            kill(node, process, "job")
            host(node)
        else:
            (node.home / "release").touch()
        await asyncio.gather(running, return_exceptions=True)

    run(read_and_end())
    kept = ["saved", "unsaved"] if end == "return" else ["saved"]
    assert run(job.append("next")) == run(job.steps()) == [*kept, "next"]


def test_method_can_undo_what_its_checkpoint_saved(node: Node) -> None:
    host(node)
    job = get(node, Job)
    run(job.undo_checkpoint())
    assert run(job.steps()) == []


def test_checkpoint_saves_the_timers_set_so_far(node: Node) -> None:
    host(node)
    job = get(node, Job)
    with pytest.raises(ValueError, match="injected"):
        run(job.fail_with_timers())

    def has_reminder() -> bool:
        (actor,) = run(starling.list_actors("job", socket=node.socket))
        return actor["next_reminder"] is not None

    wait_until(lambda: run(job.steps()) and not has_reminder())
    assert run(job.steps()) == ["saved timer"]


def test_checkpoint_with_too_many_timers_fails_its_request(node: Node) -> None:
    host(node)
    job = get(node, Job)
    with pytest.raises(CallError, match="pending timers"):
        run(job.ignore_refused_timers())
    assert run(job.append("next")) == ["next"]


def test_tasks_of_a_streaming_method_save_checkpoints_at_once(node: Node) -> None:
    host(node)
    job = get(node, Job)
    assert len(run(collect(job.fan_out(20)))) == 20
    assert sorted(map(int, run(job.append("21")))) == list(range(22))


def test_checkpoint_renews_the_deadline_of_a_one_way_message(node: Node) -> None:
    host(node)
    job = get(node, Job)
    run(starling.send(job.time_left_around_checkpoint()))

    # Without a renewal, at least the method's sleep of 0.2 s would be missing.
    before, after, _ = run(job.append(""))
    assert float(after) > float(before) - 0.19


def test_method_that_outlasts_the_handler_timeout_returns_to_its_checkpoint(node: Node) -> None:
    host(node)
    job = get(node, Hasty)
    with pytest.raises(CallError):
        run(job.run())
    assert run(job.steps()) == ["saved"]


def test_read_only_method_cannot_write(node: Node) -> None:
    host(node)
    job = get(node, Job)
    assert run(job.steps()) == []

    run(job.append("kept"))
    for what in ("state", "timer", "checkpoint", "delete"):
        with pytest.raises(RuntimeError, match="a read-only method"):
            run(job.write(what))
    assert run(job.append("next")) == ["kept", "next"]


def test_research_example_repeats_only_the_step_that_a_crash_cut_short(node: Node) -> None:
    program = [sys.executable, ROOT / "python/examples/research.py"]
    node.spawn(sys.executable, HERE / "gated_model.py")
    wait_until(lambda: "gated" in node.models())
    process = serve(node, ["researcher"], *program, "host", "gated")

    def times_asked(prompt: str) -> int:
        file = node.home / "prompts"
        return file.read_text().splitlines().count(ascii(prompt)) if file.exists() else 0

    def status() -> list[str]:
        return node.output(*program, "status", "job").splitlines()

    node.output(*program, "start", "job", "one", "gated", "three")
    wait_until(lambda: times_asked("gated"))
    assert status() == ["one -> ONE", "2 open"]

    kill(node, process, "researcher")
    (node.home / "release").touch()
    serve(node, ["researcher"], *program, "host", "gated")
    wait_until(lambda: status()[-1] == "SUMMARIZE: ONE GATED THREE")
    assert [times_asked(prompt) for prompt in ("one", "gated", "three")] == [1, 2, 1]


def test_module_and_caller_of_the_guide_run(node: Node) -> None:
    guide = (ROOT / "docs/guides/build/typed-actors.md").read_text()
    module, caller = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)
    (node.home / "board.py").write_text(module)
    program = (
        f"import asyncio, starling\nasync def main():\n{indent(caller, ' ')}asyncio.run(main())"
    )
    (node.home / "caller.py").write_text(program)

    serve(node, ["board"], sys.executable, "board.py")
    assert node.output(sys.executable, node.home / "caller.py") == "Write the report\n"
