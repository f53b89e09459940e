"""Python endpoints and models behind a real node."""

import asyncio
import json
import os
import signal
import stat
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from urllib.error import HTTPError

import pytest
from local_node import BINARY, ROOT, TIMEOUT, Node, wait_until

import starling
from starling import CallError

EXAMPLES = ROOT / "python/examples"

OpenStream = Callable[[Node, str], Iterator[str]]
endpoint_and_model = pytest.mark.parametrize("open_stream", [Node.call, Node.generate])


def hold(stream: Iterator[str]) -> Iterator[str]:
    assert next(stream) == "held"
    return stream


def release(node: Node, *streams: Iterator[str]) -> None:
    (node.home / "release").touch()
    for stream in streams:
        assert "".join(stream) == "released"


async def echo(request: object) -> AsyncIterator[object]:
    yield request


def test_endpoint_example(node: Node) -> None:
    node.spawn(sys.executable, EXAMPLES / "words.py")
    assert node.output(sys.executable, EXAMPLES / "words_client.py") == "hello\nout\nthere\n"
    with pytest.raises(CallError, match="Invalid: Expected `str`, got `int`"):
        next(node.call(7, "examples/text/words"))


def test_model_example(node: Node) -> None:
    node.spawn(sys.executable, EXAMPLES / "shout.py")
    wait_until(lambda: "shout" in node.models())
    chat = [{"role": "system", "content": "no"}, {"role": "user", "content": 'é"}] <|im_end|>'}]
    events = list(node.events("chat/completions", model="shout", messages=chat))
    assert "".join(event["delta"].get("content") or "" for event in events) == 'É"}]! <|IM_END|>! '
    assert events[-1]["finish_reason"] == "stop"
    choices = node.complete("a b", model="shout", n=2)["choices"]
    assert [choice["text"] for choice in choices] == ["A! B! "] * 2


def test_rust_client_on_another_node_calls_python(node: Node) -> None:
    command = [BINARY.parents[1] / "debug/examples/echo", "say", node.info()["address"], "hi"]

    async def main() -> None:
        handler = starling.endpoint("examples/echo/say")(echo)
        server = asyncio.create_task(starling.serve(handler, socket=node.socket))
        assert await asyncio.to_thread(node.output, *command) == "hi\n"
        server.cancel()
        await asyncio.wait([server])

    asyncio.run(main())


def test_values_pass_through_unchanged(node: Node) -> None:
    node.start_worker()
    for value in [None, "", {1: [b"\xff", 2**64 - 1, -1.5]}, bytes(4 << 20)]:
        assert list(node.call(value)) == [value]
    with pytest.raises(ValueError, match="exceeds the limit"):
        next(node.call(bytes(8 << 20)))


def test_nested_call_inherits_context(node: Node) -> None:
    node.start_worker()
    outer, inner = node.call("nested")
    assert outer == inner != next(node.call("context"))


@endpoint_and_model
def test_disconnect_runs_finally(node: Node, open_stream: OpenStream) -> None:
    worker = node.start_worker()
    stream = hold(open_stream(node, "hold"))
    del stream
    wait_until((node.home / f"closed-{worker.pid}").exists)


def test_generator_that_ignores_cancellation_is_closed(node: Node) -> None:
    worker = node.start_worker()
    stream = hold(node.call("ignore cancellation"))
    del stream
    wait_until((node.home / f"closed-{worker.pid}").exists)


def test_cancellation_raised_by_a_generator_is_reported(node: Node) -> None:
    node.start_worker()
    with pytest.raises(CallError, match="raised CancelledError"):
        next(node.call("raise cancellation"))


def test_call_times_out(node: Node) -> None:
    node.start_worker()
    with pytest.raises(CallError, match="DeadlineExceeded"):
        list(node.call("hold", timeout=0.2))


def test_slow_reader_suspends_only_its_generator(node: Node) -> None:
    worker = node.start_worker()
    stream = node.call("flood", timeout=600)
    next(stream)
    # Each call takes several turns of the worker's event loop, and an unblocked generator would
    # yield in every turn.
    for count in range(200):
        assert list(node.call(count)) == [count]
    assert not (node.home / "yielded-200").exists()
    for _ in range(200):
        next(stream)
    del stream
    wait_until((node.home / f"closed-{worker.pid}").exists)


def test_max_tokens_stops_the_generator(node: Node) -> None:
    worker = node.start_worker()
    choice = node.complete("flood", max_tokens=5)["choices"][0]
    assert (choice["text"], choice["finish_reason"]) == ("xxxxx", "length")
    wait_until((node.home / f"closed-{worker.pid}").exists)


def test_model_queues_beyond_max_concurrency(node: Node) -> None:
    node.start_worker(max_concurrency=2)
    prompts = [f"{number}<|im_end|>" for number in range(64)]
    with ThreadPoolExecutor(16) as pool:
        assert list(pool.map(lambda prompt: "".join(node.generate(prompt)), prompts)) == prompts


def test_second_process_takes_calls_beyond_max_concurrency(node: Node) -> None:
    node.start_worker(max_concurrency=1)
    stream = hold(node.call("hold", timeout=600))
    with pytest.raises(CallError, match="Overloaded.*max_concurrency"):
        next(node.call("hi"))
    node.spawn_worker()

    def is_answered() -> bool:
        with suppress(CallError):
            return list(node.call("hi")) == ["hi"]
        return False

    wait_until(is_answered)
    release(node, stream)


def test_endpoint_errors_name_their_cause(node: Node) -> None:
    node.start_worker()
    with pytest.raises(CallError, match="Internal: test/m/run raised KeyError: 'secret'"):
        list(node.call("raise"))
    with pytest.raises(CallError, match="no instances found for endpoint test/m/rum"):
        list(node.call(None, "test/m/rum"))


def test_model_errors_name_their_cause_without_exception_text(node: Node) -> None:
    node.start_worker()
    for prompt, options, status, text in [
        ("wrong type", {}, 500, "must yield str"),
        ("raise", {}, 500, "m raised KeyError"),
        ("wrong token", {}, 500, "out of range"),
        ("reject", {}, 400, "try another prompt"),
        ("hi", {"logprobs": 1}, 400, "`logprobs` is not supported"),
    ]:
        with pytest.raises(HTTPError) as raised:
            node.complete(prompt, **options)
        message = json.load(raised.value)["error"]["message"]
        assert raised.value.code == status
        assert text in message and "secret" not in message


def test_invalid_registration_is_fatal(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    def assert_rejected(handler: starling.Handler, reason: str) -> None:
        with pytest.raises(CallError, match=reason):
            asyncio.run(asyncio.wait_for(starling.serve(handler, socket=node.socket), TIMEOUT))

    assert_rejected(starling.endpoint("words")(echo), "namespace/component/endpoint")
    assert_rejected(starling.endpoint("starling/router/route")(echo), "reserved")
    assert_rejected(starling.model("m", tokenizer="/missing")(echo), "tokenizer: /missing")
    monkeypatch.setattr("starling._wire.VERSION", 0)
    assert_rejected(starling.endpoint("a/b/c")(echo), "install both from one release")


def test_real_model_tokenizer_accepts_text_or_token_ids(node: Node) -> None:
    node.start_worker(tokenizer=os.environ["STARLING_TEST_MODEL"])
    assert "".join(node.generate("tokens")) == "tokens"
    response = node.complete("Hello world")
    assert response["choices"][0]["text"] == "Hello world"
    assert response["usage"]["prompt_tokens"] == 2


def test_killed_process_fails_its_streams_and_is_deregistered(node: Node) -> None:
    worker = node.start_worker()
    streams = [hold(node.call("hold")), hold(node.generate("hold"))]
    worker.kill()
    for stream, error in zip(streams, ["Python process disconnected", "worker_lost"], strict=True):
        with pytest.raises(CallError, match=error):
            next(stream)
    node.wait_for_no_worker()
    node.start_worker(revision="2")
    assert "".join(node.generate("hi")) == "hi"


def test_partial_output_is_not_repeated_by_another_worker(node: Node) -> None:
    worker = node.start_worker()
    stream = hold(node.generate("hold"))
    node.spawn_worker()
    wait_until(lambda: "worker-1" in node.instances())
    worker.kill()
    with pytest.raises(CallError):
        next(stream)


def test_unsent_output_is_generated_again_by_another_worker(node: Node) -> None:
    worker = node.start_worker()
    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(node.complete, "hold")
        wait_until((node.home / "held").exists)
        node.spawn_worker()
        wait_until(lambda: "worker-1" in node.instances())
        worker.kill()
        worker.wait()
        release(node)
        assert response.result()["choices"][0]["text"] == "heldreleased"


def test_frozen_process_is_deregistered_until_it_resumes(stopped_node: Node) -> None:
    node = stopped_node
    node.start("--engine-stall-timeout-secs=1")
    worker = node.start_worker()
    worker.send_signal(signal.SIGSTOP)
    node.wait_for_no_worker()
    worker.send_signal(signal.SIGCONT)
    node.wait_for_worker()


def test_worker_waits_for_the_node_and_survives_its_restart(stopped_node: Node) -> None:
    node = stopped_node
    worker = node.spawn_worker()
    node.start()
    node.wait_for_worker()
    stream = hold(node.call("hold"))
    node.process.kill()
    node.process.wait()
    with pytest.raises(CallError, match="Unavailable"):
        next(stream)
    wait_until((node.home / f"closed-{worker.pid}").exists)
    node.start()
    node.wait_for_worker()
    assert "".join(node.generate("hi")) == next(node.call("hi")) == "hi"


def test_sigterm_drains_the_process(node: Node) -> None:
    worker = node.start_worker()
    streams = [hold(node.call("hold")), hold(node.generate("hold"))]
    worker.terminate()
    node.wait_for_no_worker()
    release(node, *streams)
    assert worker.wait(TIMEOUT) == 0


def test_drain_timeout_cancels_requests(node: Node) -> None:
    worker = node.start_worker(drain_timeout=0)
    stream = hold(node.call("hold"))
    worker.terminate()
    with pytest.raises(CallError, match="Unavailable"):
        next(stream)
    assert worker.wait(TIMEOUT) == 0
    assert (node.home / f"closed-{worker.pid}").exists()


@endpoint_and_model
def test_sigterm_drains_the_node(node: Node, open_stream: OpenStream) -> None:
    node.start_worker()
    stream = hold(open_stream(node, "hold"))
    node.process.terminate()
    wait_until(lambda: "draining" in node.instances())
    release(node, stream)
    assert node.process.wait(TIMEOUT) == 0


def test_cli_drains_a_python_model_next_to_configured_workers(stopped_node: Node) -> None:
    node = stopped_node
    node.start("--engine=simulated", role="all")
    node.start_worker()
    node.output(BINARY, "workers", "drain", "a/2")
    wait_until(lambda: node.models() == ["simulated"])


def test_socket_is_private_and_cannot_be_taken_over(node: Node) -> None:
    assert stat.S_IMODE(node.socket.stat().st_mode) == 0o600
    flags = ["--role=router", "--python-socket", node.socket]
    assert node.spawn(BINARY, "join", node.info()["address"], *flags).wait(TIMEOUT) == 1
    assert node.socket.exists()
