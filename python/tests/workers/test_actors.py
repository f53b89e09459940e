"""Python actors and clients behind real nodes, and their calls to and from Rust."""

import asyncio
import errno
import os
import resource
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Iterator
from contextlib import aclosing, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest
from local_node import BINARY, ROOT, TIMEOUT, Node, wait_until

import starling
from starling import ActorRef, CallError

HERE = Path(__file__).parent
RUST_EXAMPLES = BINARY.parent / "examples"


def run(awaitable: Awaitable[Any]) -> Any:
    return asyncio.run(asyncio.wait_for(awaitable, TIMEOUT))


async def collect(stream: starling.Call) -> list[Any]:
    return [item async for item in stream]


def host(node: Node, *arguments: str) -> subprocess.Popen[bytes]:
    return node.spawn(sys.executable, HERE / "scripted_actors.py", *arguments)


def tally(node: Node, key: str = "k", **options: Any) -> ActorRef:
    return starling.get_actor("tally", key, socket=node.socket, **options)


def test_methods_take_arguments_run_one_at_a_time_and_stream(node: Node) -> None:
    host(node)
    actor = tally(node)

    async def add_concurrently() -> list[int]:
        return await asyncio.gather(*(actor.add(1) for _ in range(200)))

    assert sorted(run(add_concurrently())) == list(range(1, 201))
    assert run(tally(node, "other").add(5)) == 5
    assert run(actor.scale(by=2, plus=1)) == 401
    assert run(collect(actor.count(3_000))) == list(range(3_000))
    assert run(actor.count(2)) == [0, 1]

    run(actor.add_later(100).send())
    wait_until(lambda: run(actor.scale(by=1)) == 300)
    run(actor.stop())
    assert run(actor.scale(by=1)) == 0
    assert (node.home / "stopped-k").exists()


def test_errors_name_the_method_and_leave_the_actor_running(node: Node) -> None:
    host(node)
    actor = tally(node)
    run(actor.add(1))

    for call, message in [
        (actor.add("one"), "Invalid: add: Expected `int`"),
        (actor.add(), "Invalid: add: missing a required argument"),
        (actor.scale(factor=2), "Invalid: scale: "),
        (actor.scale({"by": 2}), "Invalid: scale: too many positional"),
        (user(node).relay([[], "update"]), "Invalid: relay: missing"),
        (actor.stopped(), "Invalid: the request must name a method: add, "),
        (actor({"__init__": None}), "Invalid: the request must name a method"),
        (actor.add_and_fail(), "Application: tally raised ValueError: injected"),
        (actor.add(1, amount=1), "Invalid: add: multiple values"),
        (actor.fail_nested(), "Internal: a call that tally made failed: "),
        (actor.await_canceled(), "Internal: the method was canceled"),
    ]:
        with pytest.raises(CallError, match=message):
            run(call)
    assert run(actor.add(0)) == 1_001


def user(node: Node, key: str = "k") -> ActorRef:
    return starling.get_actor("user", key, socket=node.socket)


@pytest.fixture
def store_node(stopped_node: Node) -> Node:
    stopped_node.start("--actor-store", str(stopped_node.home / "store"))
    return stopped_node


def test_arguments_and_coroutines_behave_as_in_a_local_call(node: Node) -> None:
    host(node)
    actor = user(node)
    for value in (1, None, [1, 2], {"value": 1}, {}, actor):
        assert run(actor.identity(value)) == run(actor.identity(value=value)) == value
    assert run(actor.echo(1, 2, 3)) == [1, 2, [3], {}]
    assert run(actor.echo([1], second=2, x=3)) == [[1], 2, [], {"x": 3}]

    call = actor.identity(1)
    assert asyncio.run(call) == 1
    with pytest.raises(RuntimeError, match="already awaited"):
        run(call)
    with pytest.warns(RuntimeWarning, match="never awaited"):
        actor.identity(1)

    with pytest.raises(CallError, match="Invalid: depth") as refused:
        run(actor.identity(msgspec.Raw(b"\x91" * 1_000 + b"\x00")))
    assert not refused.value.may_have_executed


def test_exception_keeps_its_class_and_spares_the_other_actors(node: Node) -> None:
    host(node)
    run(tally(node).add(1))

    for cls in (KeyError, FileNotFoundError):
        with pytest.raises(cls) as raised:
            run(user(node).relay([user(node, "inner")], {"throw": cls.__name__}))
        assert raised.value.args == ("injected",)
        assert "in throw" in str(raised.value.__cause__)

    with pytest.raises(FileNotFoundError) as missing:
        run(user(node).read_file("missing"))
    assert (missing.value.errno, missing.value.filename) == (errno.ENOENT, "missing")

    for name in ("SystemExit", "KeyboardInterrupt", "GeneratorExit", "StopAsyncIteration"):
        with pytest.raises(starling.ActorError, match=name):
            run(user(node).throw(name))
    for name in ("SystemExit", "KeyboardInterrupt", "BaseException"):
        with pytest.raises(starling.ActorError, match=name):
            run(user(node).throw_in_task(name))
    assert run(tally(node).add(1)) == 2


def test_deletion_in_stopped_is_refused(node: Node) -> None:
    process = host(node)
    run(user(node).update(name="doomed"))
    process.terminate()
    assert process.wait(TIMEOUT) == 0
    assert "not in `stopped`" in (node.home / "refused").read_text()


def test_call_cycle_is_refused_by_name(node: Node) -> None:
    host(node)
    with pytest.raises(CallError, match="call cycle user/x -> user/y -> user/x"):
        run(user(node).relay([user(node, key) for key in "xyx"], "update"))

    for wait in ("await", "gather", "wait_for"):
        with pytest.raises(CallError, match="call cycle user/k -> user/k"):
            run(user(node).call_itself_in_task(wait))


def test_background_task_may_call_its_actor_but_not_use_its_context_later(node: Node) -> None:
    host(node)
    run(user(node).rename_in_background(user(node, "other")).send())

    def is_queued() -> bool:
        first, *others = run(starling.list_actors("user", socket=node.socket))
        return bool(others and first["queued"])

    wait_until(is_queued)
    (node.home / "release").touch()
    wait_until((node.home / "refused").exists)
    assert run(user(node).update())["name"] == "renamed"


def test_messages_to_itself_survive_a_restart_of_the_only_process(store_node: Node) -> None:
    node = store_node
    process = host(node, "durable")
    run(tally(node).step(10).send())

    process.terminate()
    wait_until(lambda: '"warming"' in node.instances())
    (node.home / "release").touch()
    assert process.wait(TIMEOUT) == 0

    host(node, "durable")
    wait_until(lambda: run(tally(node).scale(by=1)) == 10)


def test_cancellation_reaches_nested_calls_unless_a_method_opts_out(store_node: Node) -> None:
    node = store_node
    host(node, "durable")

    async def cancel(key: str, method: str) -> None:
        task = asyncio.create_task(user(node).relay([user(node, key)], method))
        await asyncio.to_thread(wait_until, (node.home / f"waiting-{key}").exists)
        task.cancel()

    run(cancel("a", "rename_regardless"))
    run(cancel("b", "rename_slowly"))
    assert run(user(node, "b").update())["name"] == ""
    assert "rename_regardless" in node.output(BINARY, "actors", "user", "a")

    (node.home / "release").touch()
    assert run(user(node, "a").update())["name"] == "renamed"


def test_state_survives_a_rollback_and_is_migrated(store_node: Node) -> None:
    @contextmanager
    def deployed(*arguments: str) -> Iterator[None]:
        process = host(store_node, "durable", *arguments)
        yield
        process.terminate()
        assert process.wait(TIMEOUT) == 0

    actor = user(store_node)
    with deployed("newer"):
        run(actor.update(name="running", email="ada", friend=actor))
    with deployed():
        assert run(actor.update()) == {"name": "stopped", "friend": actor}
        with pytest.raises(CallError, match=r"would drop `state\.email`"):
            run(actor.update(name="older"))
    with deployed("migrated"):
        assert run(actor.update())["name"] == "ada of version 0"
    with deployed(), pytest.raises(CallError, match="schema version 1"):
        run(actor.update())


def test_reminder_outlives_its_process_and_deletion_leaves_no_trace(store_node: Node) -> None:
    node = store_node
    process = host(node, "durable")
    actor = user(node, "secret")
    run(actor.update(name="secret running"))
    run(actor.set_alarm())
    process.kill()
    host(node, "durable")
    wait_until((node.home / "rang").exists)

    def keys() -> list[str]:
        return [each["key"] for each in run(starling.list_actors("user", socket=node.socket))]

    assert keys() == ["secret"]
    run(actor.delete())
    wait_until(lambda: keys() == [])
    files = filter(Path.is_file, (node.home / "store").rglob("*"))
    assert [file for file in files if b"secret" in file.read_bytes()] == []
    assert run(actor.update())["name"] == ""


def test_caller_that_leaves_a_stream_frees_the_actor(node: Node) -> None:
    host(node)
    actor = tally(node)

    async def leave() -> None:
        async with aclosing(actor.count(10**9)) as numbers:
            await anext(numbers)

    run(actor.add(3))
    run(leave())
    assert run(actor.add(0)) == 3


def test_nested_call_inherits_the_tenant_and_the_deadline(node: Node) -> None:
    host(node)
    context, time_left = run(tally(node, "outer", tenant="search", timeout=20).context_of("inner"))
    assert context["tenant"] == "search"
    assert 0 < time_left < 20


@pytest.fixture
def many_open_files() -> Iterator[None]:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.usefixtures("many_open_files")
def test_actors_that_call_each_other_do_not_deadlock_a_full_process(node: Node) -> None:
    host(node)
    run(tally(node).pid())

    async def call(number: int) -> str:
        try:
            await tally(node, f"outer-{number}").add_to(key=f"inner-{number}", amount=1)
        except CallError as error:
            return str(error)
        return "added"

    async def call_all() -> list[str]:
        return await asyncio.gather(*map(call, range(600)))

    failures = [result for result in run(call_all()) if result != "added"]
    assert failures
    assert [text for text in failures if "is running 512 requests" not in text] == []
    assert run(tally(node).add(1)) == 1


@pytest.mark.usefixtures("many_open_files")
def test_call_beyond_the_limit_of_the_node_is_overloaded(node: Node) -> None:
    async def wait_for_endpoint(request: bytes = b"") -> None:
        await starling.call("test/missing/name", request, wait_for_ready=True, socket=node.socket)

    async def call_when_full() -> None:
        # A short listen backlog refuses some calls before the node is full. They are made again.
        calls: set[asyncio.Task[None]] = set()
        while True:
            calls |= {asyncio.create_task(wait_for_endpoint()) for _ in range(4_100 - len(calls))}
            done, calls = await asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED)
            if "4096 calls" in str([call.exception() for call in done]):
                break

        try:
            # The node refuses this one while it is still being written.
            await wait_for_endpoint(bytes(4 << 20))
        finally:
            for call in calls:
                call.cancel()

    with pytest.raises(CallError, match="Overloaded: the node has 4096 calls"):
        run(call_when_full())


def test_call_that_finds_the_listen_backlog_full_is_overloaded(stopped_node: Node) -> None:
    path = str(stopped_node.home / "busy.sock")
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as waiting:
        listener.bind(path)
        listener.listen(0)
        waiting.connect(path)

        with pytest.raises(CallError, match="Overloaded: the listen backlog"):
            run(starling.call("test/any/name", socket=path))


def test_durable_state_survives_failed_requests_and_processes(stopped_node: Node) -> None:
    node = stopped_node
    node.start("--actor-store", str(node.home / "store"))
    process = host(node, "durable")
    actor = tally(node)

    for expected in (2, 4):
        with pytest.raises(CallError, match="injected"):
            run(actor.add_and_fail())
        with pytest.raises(CallError, match="pending timers"):
            run(actor.add_with_too_many_timers())
        with pytest.raises(CallError, match="cannot be restored"):
            run(actor.add_unchecked(1.5))
        assert run(actor.add(2)) == expected

    async def kill() -> None:
        held = actor.hold()
        assert await anext(held) == "held"
        process.kill()
        await collect(held)

    with pytest.raises(CallError, match="Internal"):
        run(kill())
    # A dying process closes its sockets one by one, so it can still be given a call.
    wait_until(lambda: "actors/tally" not in node.instances())
    process = host(node, "durable")
    assert run(actor.add(0)) == 4

    # A drain lets the running request finish and save, while a new process serves the other keys.
    async def replace() -> None:
        held = actor.hold()
        assert await anext(held) == "held"
        process.terminate()
        wait_until(lambda: '"warming"' in node.instances())
        successor = host(node, "durable")
        assert await tally(node, "other").pid() == successor.pid
        (node.home / "release").touch()
        await collect(held)

    run(replace())
    assert process.wait(TIMEOUT) == 0
    assert run(actor.add(0)) == 5


def test_host_with_another_store_is_refused(
    stopped_node: Node, capfd: pytest.CaptureFixture[str]
) -> None:
    node = stopped_node
    node.start("--actor-store", str(node.home / "store"))
    host(node, "durable")
    other = node.join("b", "--actor-store", str(node.home / "other"))
    wait_until(lambda: other.num_hosts("tally") == 1)

    for arguments in (["durable"], []):
        assert host(other, *arguments).wait(TIMEOUT) == 1
        assert "must use the same store" in capfd.readouterr().err


def test_timer_of_started_outlives_a_failed_request_but_not_its_process(node: Node) -> None:
    ticker = starling.get_actor("ticker", "k", socket=node.socket)
    for _ in range(3):
        process = host(node)
        with pytest.raises(CallError, match="injected"):
            run(ticker.fail())
        wait_until((node.home / f"tick-{process.pid}-{process.pid}").exists)
        process.terminate()
        assert process.wait(TIMEOUT) == 0

    assert len(list(node.home.glob("tick-*"))) == 3


def test_one_way_message_has_a_deadline_of_its_own(node: Node) -> None:
    host(node)
    run(tally(node, timeout=50).write_time_left().send())
    run(tally(node).pid())
    assert float((node.home / "time-left").read_text()) > 500


def test_request_that_the_callers_node_does_not_survive_may_have_run(node: Node) -> None:
    host(node)

    async def kill_node() -> None:
        held = tally(node).hold()
        await anext(held)
        node.process.kill()
        await collect(held)

    with pytest.raises(CallError, match="Internal: the request may have run"):
        run(kill_node())


def test_durable_actor_needs_a_store(node: Node, capfd: pytest.CaptureFixture[str]) -> None:
    assert host(node, "durable").wait(TIMEOUT) == 1
    assert "--actor-store" in capfd.readouterr().err


def test_timer_keeps_the_tenant(node: Node) -> None:
    host(node)
    run(tally(node, tenant="search").write_tenant(later=True))
    wait_until(lambda: (node.home / "tenant-search").exists())


def test_keys_spread_over_nodes_and_processes(node: Node) -> None:
    other = node.join("b", "--label", "zone=north")
    pids = {host(node).pid, host(node).pid, (north := host(other)).pid}
    wait_until(lambda: node.num_hosts("tally") == other.num_hosts("tally") == 2)

    keys = (str(number) for number in range(10**6))
    wait_until(lambda: {run(tally(node, next(keys)).pid()) for _ in range(30)} == pids)
    for _ in range(10):
        assert run(tally(node, next(keys), select="zone=north").pid()) == north.pid

    placed = tally(node, next(keys), select="zone=north|west,!spot,tier!=dev")
    assert run(placed.myself()) == placed

    # A process that is not its node's last one also stops its instances.
    key = next(key for key in keys if run(tally(node, key).pid()) != north.pid)
    os.kill(run(tally(node, key).pid()), signal.SIGTERM)
    wait_until((node.home / f"stopped-{key}").exists)


@pytest.mark.parametrize("language", ["python", "rust"])
def test_agent_example_keeps_its_history_when_its_node_is_killed(node: Node, language: str) -> None:
    source = ROOT / ("python/examples/agent.py" if language == "python" else "examples/agent.rs")
    node.spawn(sys.executable, HERE / "clock_model.py")
    wait_until(lambda: "clock" in node.models())
    shutil.copy(node.data_dir / "cluster.key", node.home)
    store = str(node.home / "store")
    seed = node.info()["address"]

    def start_host(name: str) -> subprocess.Popen[bytes]:
        if language == "rust":
            return node.spawn(RUST_EXAMPLES / "agent", name, seed, "host", "clock", store)
        peer = node.join(name, "--actor-store", store)
        peer.spawn(sys.executable, source, "host", "clock")
        return peer.process

    def ask(conversation: str, text: str) -> str:
        program = [RUST_EXAMPLES / "agent", "asker", seed]
        program = program if language == "rust" else [sys.executable, source]
        *questions, now = node.output(*program, "ask", conversation, text).split()
        assert abs(int(now) - time.time()) < 2 * TIMEOUT
        return " ".join(questions)

    first = start_host("b")
    assert [ask("x", "one"), ask("y", "other"), ask("x", "two")] == ["one", "other", "one two"]

    first.kill()
    first.wait()
    start_host("c")
    assert ask("x", "three") == "one two three"

    if language == "rust":
        from_python = starling.get_actor("agent", "x", socket=node.socket)("four")
        assert run(from_python).startswith("one two three four")


def test_rust_calls_a_python_actor(node: Node) -> None:
    node.spawn(sys.executable, ROOT / "python/examples/counter.py")
    assert run(starling.get_actor("counter", "k", socket=node.socket).add(40)) == 40
    assert node.output(RUST_EXAMPLES / "counter", node.info()["address"], "k") == "41\n"


def test_model_client_equals_the_http_api(stopped_node: Node) -> None:
    node = stopped_node
    node.start("--engine", "simulated", "--served-model-name", "m", role="all")
    model = starling.ModelClient("m", session="s", socket=node.socket)
    params = {"max_tokens": 8, "seed": 1, "logprobs": 1}

    (expected,) = node.complete([5, 6, 7], return_token_ids=True, **params)["choices"]
    assert run(model.generate([5, 6, 7], **params))["choices"] == [expected]

    chat = model.chat([{"role": "user", "content": "Hi"}], max_tokens=8, seed=1)
    *chunks, last = run(collect(chat))
    whole = run(chat)
    text = "".join(chunk["choices"][0]["delta"].get("content") or "" for chunk in chunks)
    assert text == whole["choices"][0]["message"]["content"]
    assert last["usage"]["completion_tokens"] == whole["usage"]["completion_tokens"]

    with pytest.raises(CallError, match=r"Invalid: .*temperature"):
        run(model.generate([5], temperature=-1))


def test_program_starts_and_stops_a_worker(node: Node) -> None:
    profiles = node.home / "profiles.toml"
    profiles.write_text("[profiles.sim]\nserved-model-name = 'm'\nengine = 'simulated'")
    node.join("b", "--worker-profiles", str(profiles), "--label", "zone=north")
    wait_until(lambda: "launcher" in node.instances())

    with pytest.raises(CallError, match="NotFound"):
        run(starling.start_worker("sim", select="zone=south", socket=node.socket))
    name = run(starling.start_worker("sim", select="zone=north", socket=node.socket))
    wait_until(lambda: "m" in node.models())
    run(starling.stop_worker(name, socket=node.socket))
    wait_until(lambda: name not in node.instances())
