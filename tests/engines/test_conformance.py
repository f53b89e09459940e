"""The behavior that clients can expect from every backend.

After changing a request here or in a protocol, run `make record-engines`.
"""

import contextlib
import json
import re
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import dataclass
from typing import Any

import pytest

from harness import (
    CONTEXT_LENGTH,
    SERVED_NAME,
    Client,
    Cluster,
    Completion,
    Engine,
    HttpError,
    LlamaCpp,
    Node,
    Sglang,
    Vllm,
    model_dir,
    wait_until,
)
from harness.recording import Recorder, Replayer

IN_PROCESS = {"embedded", "simulated"}
REMOTE = {"vllm", "sglang", "llama.cpp", "openai"}
ALL = IN_PROCESS | REMOTE
REAL_MODEL = ALL - {"simulated"}
KV_EVENTS = IN_PROCESS | {"vllm", "sglang"}
SERVERS: dict[str, type[Engine]] = {
    "vllm": Vllm,
    "sglang": Sglang,
    "llama.cpp": LlamaCpp,
    "openai": LlamaCpp,
}

# The model continues these prompts with a wide margin, so rounding does not change the output.
COUNT = "1, 2, 3, 4,"
COUNT_OUTPUT = " 5, 6, 7"
GREETING = "Hi"
COMMA_ID = 28

CACHED_TOKENS = 64

# The duty cycle of a lagging server. A pause spans several decode steps.
PAUSE_S = 1.0
RUN_S = 0.05


@dataclass
class Backend:
    kind: str
    node: Node
    server: Client
    """Bypasses Starling if the engine is remote."""
    engine: Engine | Node | Replayer

    @property
    def block_size(self) -> int:
        return Vllm.block_size if self.kind == "vllm" else 16

    def running_requests(self) -> float:
        if isinstance(self.engine, Replayer):
            return len(self.engine.open_streams)
        return self.engine.metric(self.engine.running_metric)

    def generated_tokens(self) -> float:
        if isinstance(self.engine, Replayer):
            return 0
        return self.engine.metric(self.engine.generated_metric)

    def predicted_tokens(self, completion: Completion) -> int:
        """Returns the cache hit that the router expected."""
        request_id = completion.headers["x-request-id"]
        [(_router, decision)] = self.node.cli_json("requests", request_id)["decisions"]
        return int(decision["candidates"][decision["chosen"]]["hit_blocks"]) * self.block_size

    @contextlib.contextmanager
    def indexing(self) -> Iterator[None]:
        """On exit, waits until the router has indexed `CACHED_TOKENS` more tokens."""
        expected = self.node.metric("starling_index_blocks") + CACHED_TOKENS // self.block_size
        yield
        if self.kind in KV_EVENTS:
            wait_until(lambda: self.node.metric("starling_index_blocks") == expected, "KV events")


@pytest.fixture(
    scope="module",
    params=[
        "embedded",
        "simulated",
        "vllm-replay",
        "sglang-replay",
        pytest.param("vllm", marks=pytest.mark.vllm),
        pytest.param("sglang", marks=pytest.mark.sglang),
        pytest.param("llama.cpp", marks=pytest.mark.llama_cpp),
        pytest.param("openai", marks=pytest.mark.llama_cpp),
    ],
)
def backend(request: pytest.FixtureRequest) -> Iterator[Backend]:
    kind = request.param.removesuffix("-replay")

    with Cluster() as cluster:
        if kind in IN_PROCESS:
            flags = ["--model", model_dir(), "--threads", 1] if kind == "embedded" else []
            node = cluster.up("--engine", kind, "--workers", 1, *flags)
            yield Backend(kind, node, node, node)
        elif request.param.endswith("-replay"):
            with Replayer(kind) as replayer:
                node = cluster.up(*replayer.node_flags, wait=False)
                wait_until(lambda: replayer.unrecorded or node.is_ready(), "the node")
                replayer.check_requests()
                replayer.wait_for_subscriber()
                yield Backend(kind, node, replayer, replayer)
        elif request.config.getoption("record") and kind in KV_EVENTS:
            engine = cluster.start(SERVERS[kind])
            with Recorder(engine) as recorder:
                yield Backend(kind, cluster.up(*recorder.node_flags), recorder, engine)
                recorder.save()
        else:
            # With several slots, llama.cpp's rounding depends on what the other slots hold.
            slots = ["--parallel", 1] if SERVERS[kind] is LlamaCpp else []
            engine = cluster.start(SERVERS[kind], *slots)
            flags = [kind if flag == engine.kind else flag for flag in engine.node_flags]
            yield Backend(kind, cluster.up(*flags), engine, engine)


@pytest.fixture(autouse=True)
def node(backend: Backend) -> Iterator[Node]:
    yield backend.node
    if isinstance(backend.engine, Replayer):
        backend.engine.check_requests()


def cacheable_prompt(first_id: int) -> list[int]:
    """Returns a prompt that, with its output, fills exactly `CACHED_TOKENS` of whole blocks."""
    return list(range(first_id, first_id + CACHED_TOKENS + 1))


def rejection(node: Node, prompt: str | list[int] = COUNT, **params: Any) -> HttpError:
    with pytest.raises(HttpError) as raised:
        node.complete(prompt, **params)
    return raised.value


# The tests that count indexed blocks come first, while no other KV events are in flight.


@pytest.mark.backends(KV_EVENTS)
def test_kv_events_predict_the_cache_hit(backend: Backend, node: Node) -> None:
    prompt = cacheable_prompt(50)
    with backend.indexing():
        backend.server.complete(prompt, max_tokens=1)
    repeat = node.complete(prompt, max_tokens=1)
    assert backend.predicted_tokens(repeat) == repeat.cached_tokens == CACHED_TOKENS


@pytest.mark.backends(KV_EVENTS)
def test_cache_salt_isolates_hits_and_predictions(backend: Backend, node: Node) -> None:
    prompt = cacheable_prompt(60)
    for salt in ["a", None, "b"]:
        with backend.indexing():
            first = node.complete(prompt, max_tokens=1, cache_salt=salt)
        assert backend.predicted_tokens(first) == first.cached_tokens == 0, salt
    repeat = node.complete(prompt, max_tokens=1, cache_salt="a")
    assert backend.predicted_tokens(repeat) == repeat.cached_tokens == CACHED_TOKENS


# An OpenAI-compatible server reports usage only at the end of its stream.
@pytest.mark.backends(ALL - {"openai"})
def test_usage_reports_cached_tokens_after_a_stop_string(backend: Backend, node: Node) -> None:
    prompt = "B" + "2" * CACHED_TOKENS
    # A cache hit changes rounding, so only a forced token is certain to be repeated.
    bias = {COMMA_ID: 100}
    with backend.indexing():
        stop = node.complete(prompt, max_tokens=1, logit_bias=bias).text
    repeat = node.complete(prompt, max_tokens=14, stop=[stop], logit_bias=bias)
    assert (repeat.finish_reason, repeat.cached_tokens) == ("stop", CACHED_TOKENS)


@pytest.mark.backends(REAL_MODEL)
def test_greedy_output_equals_the_engines_own(backend: Backend, node: Node) -> None:
    assert node.complete(COUNT).text == backend.server.complete(COUNT).text == COUNT_OUTPUT


@pytest.mark.backends(REMOTE)
def test_chat_equals_the_engines_own(backend: Backend, node: Node) -> None:
    direct = backend.server.chat(GREETING, max_tokens=3)
    routed = node.chat(GREETING, max_tokens=3)
    assert routed.text == direct.text
    assert routed.usage["prompt_tokens"] == direct.usage["prompt_tokens"]


@pytest.mark.backends(REMOTE)
def test_concurrent_output_equals_the_engines_own_while_it_lags(
    backend: Backend, node: Node
) -> None:
    engine = backend.engine
    if not isinstance(engine, Engine) or backend.server is not engine:
        pytest.skip("recordings do not reproduce timing")
    # SGLang's events fall behind only in batches of more than 16. llama.cpp is a single process,
    # so no load or pause builds a backlog.
    has_backlog = not isinstance(engine, LlamaCpp)
    prompts = [COUNT, f"{COUNT} 5,"] * (12 if has_backlog else 1)
    length = 16 if has_backlog else 3
    expected = {prompt: engine.complete(prompt, max_tokens=length).text for prompt in prompts[:2]}
    failures = node.metric("starling_engine_requests_total", outcome="gone")

    with ThreadPoolExecutor(len(prompts)) as pool:
        futures = [pool.submit(node.complete, prompt, max_tokens=length) for prompt in prompts]
        while wait(futures, RUN_S).not_done:
            # Only the HTTP process stops, so the scheduler's output queues up.
            engine.child.send_signal(signal.SIGSTOP)
            try:
                wait(futures, PAUSE_S if has_backlog else RUN_S)
            finally:
                engine.resume()

    assert [future.result().text for future in futures] == [expected[prompt] for prompt in prompts]
    assert node.metric("starling_engine_requests_total", outcome="gone") == failures


def test_streaming_equals_non_streaming(node: Node) -> None:
    whole = node.complete(COUNT, max_tokens=3)
    streamed = node.complete(COUNT, max_tokens=3, stream=True)
    assert streamed.text == whole.text != ""
    assert streamed.finish_reason == whole.finish_reason
    assert streamed.usage["total_tokens"] == whole.usage["total_tokens"]


@pytest.mark.backends(REAL_MODEL)
def test_character_split_across_tokens_arrives_whole(node: Node) -> None:
    assert node.complete("鳥," * 8, max_tokens=4, stream=True).text == "鳥,"


def test_max_tokens_limits_output_and_usage(node: Node) -> None:
    completion = node.complete(COUNT, max_tokens=2)
    assert completion.finish_reason == "length"
    assert completion.usage["completion_tokens"] == 2
    assert completion.usage["total_tokens"] == completion.usage["prompt_tokens"] + 2


@pytest.mark.backends(REAL_MODEL)
@pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])
def test_stop_string_across_tokens_is_withheld(node: Node, stream: bool) -> None:
    completion = node.complete(COUNT, stop=[", 6"], stream=stream)
    assert (completion.text, completion.finish_reason) == (" 5", "stop")


@pytest.mark.backends(REAL_MODEL - {"openai"})
def test_stop_token_ends_the_output(node: Node) -> None:
    completion = node.complete(COUNT, stop_token_ids=[COMMA_ID])
    assert (completion.usage["completion_tokens"], completion.finish_reason) == (3, "stop")


@pytest.mark.backends(REAL_MODEL)
def test_chat_without_max_tokens_ends_at_eos(node: Node) -> None:
    completion = node.chat(GREETING, max_tokens=None)
    assert completion.finish_reason == "stop"
    assert completion.text.startswith("Hello")
    assert "<|im_end|>" not in completion.text


def test_usage_reports_cached_tokens(node: Node) -> None:
    prompt = "A" + "1" * CACHED_TOKENS
    first = node.complete(prompt, max_tokens=1)
    assert (first.usage["prompt_tokens"], first.cached_tokens) == (CACHED_TOKENS + 1, 0)
    assert node.complete(prompt, max_tokens=1).cached_tokens == CACHED_TOKENS


@pytest.mark.backends(REAL_MODEL - {"openai"})
@pytest.mark.parametrize("count", [0, 2])
def test_top_logprobs_have_the_requested_length(node: Node, count: int) -> None:
    # The bias selects a token that is not among the most likely ones.
    completion = node.chat(
        GREETING, max_tokens=2, logprobs=True, top_logprobs=count, logit_bias={COMMA_ID: 100}
    )
    entries = completion.choices[0]["logprobs"]["content"]
    assert [(entry["token"], len(entry["top_logprobs"])) for entry in entries] == [(",", count)] * 2
    assert all(entry["logprob"] <= 0 for entry in entries)


@pytest.mark.backends({"vllm", "sglang"})
def test_logprobs_equal_the_engines_own(backend: Backend, node: Node) -> None:
    [direct] = backend.server.complete(COUNT, max_tokens=2, logprobs=1).choices
    [routed] = node.complete(COUNT, max_tokens=2, logprobs=1).choices
    expected = direct["logprobs"]["token_logprobs"]
    assert routed["logprobs"]["token_logprobs"] == pytest.approx(expected, abs=1e-3)


@pytest.mark.backends(IN_PROCESS | {"vllm", "sglang"})
def test_prompt_logprobs_equal_the_engines_own_when_cached(backend: Backend, node: Node) -> None:
    if isinstance(backend.engine, Replayer):
        pytest.skip("needs an engine with a prefix cache")
    prompt = list(range(100, 140))
    params: dict[str, Any] = {"max_tokens": 1, "echo": True, "logprobs": 1}
    [direct] = backend.server.complete(prompt, **params).choices
    [routed] = node.complete(prompt, **params).choices
    first, *rest = routed["logprobs"]["token_logprobs"]
    assert (first, len(rest)) == (None, len(prompt))
    assert rest == pytest.approx(direct["logprobs"]["token_logprobs"][1:], abs=1e-3)


@pytest.mark.backends(REAL_MODEL)
def test_seed_determines_the_sample(node: Node) -> None:
    # A one-token prompt is never cached, so every run computes the same logits.
    def sample(seed: int) -> str:
        return node.complete("The", max_tokens=4, temperature=1, seed=seed).text

    assert sample(1) == sample(1) != sample(2)


@pytest.mark.backends(REAL_MODEL - {"openai"})
def test_output_follows_a_json_schema(node: Node) -> None:
    schema = {
        "type": "object",
        "properties": {"city": {"const": "Rome"}},
        "required": ["city"],
        "additionalProperties": False,
    }
    response_format = {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}
    completion = node.chat(GREETING, max_tokens=40, response_format=response_format)
    assert json.loads(completion.text) == {"city": "Rome"}


@pytest.mark.backends(REAL_MODEL - {"openai"})
def test_output_is_one_of_the_choices(node: Node) -> None:
    assert node.complete(COUNT, guided_choice=["a.b", "(c)"]).text in ["a.b", "(c)"]


@pytest.mark.backends(REAL_MODEL - {"openai", "llama.cpp"})
def test_output_matches_a_regex(node: Node) -> None:
    assert re.fullmatch("[x-z]{2}", node.complete(COUNT, guided_regex="[x-z]{2}").text)


def test_disconnect_cancels_generation(backend: Backend, node: Node) -> None:
    max_tokens = 2000
    wait_until(lambda: not backend.running_requests(), "an idle engine")
    generated = backend.generated_tokens()
    ignore_eos = backend.kind != "openai"
    with contextlib.closing(
        node.stream(COUNT, max_tokens=max_tokens, ignore_eos=ignore_eos)
    ) as stream:
        next(stream)
        wait_until(backend.running_requests, "a running request")
    wait_until(lambda: not backend.running_requests(), "cancellation")
    assert backend.generated_tokens() - generated < max_tokens


@pytest.mark.backends(REMOTE)
def test_served_name_comes_from_the_engine(node: Node) -> None:
    assert node.model == SERVED_NAME


@pytest.mark.backends(REMOTE - {"openai"})
def test_context_length_comes_from_the_engine(node: Node) -> None:
    assert node.get("/v1/models")["data"][0]["max_model_len"] == CONTEXT_LENGTH


def test_prompt_beyond_the_context_length_gets_400(node: Node) -> None:
    limit = node.get("/v1/models")["data"][0]["max_model_len"]
    error = rejection(node, [COMMA_ID] * (limit + 1))
    assert error.status == 400
    assert str(limit) in error.body


def test_unknown_model_gets_404(node: Node) -> None:
    assert rejection(node, model="absent").status == 404


@pytest.mark.backends(REAL_MODEL - {"openai"})
def test_invalid_schema_gets_400_and_the_engine_keeps_serving(node: Node) -> None:
    assert rejection(node, guided_json={"type": "string", "pattern": "^([$"}).status == 400
    assert node.complete(COUNT, max_tokens=2).text == " 5"


@pytest.mark.backends({"llama.cpp", "openai"})
@pytest.mark.parametrize(("name", "value"), [("min_tokens", 2), ("cache_salt", "a")])
def test_unsupported_parameter_is_rejected_by_name(node: Node, name: str, value: Any) -> None:
    error = rejection(node, **{name: value})
    assert error.status == 400
    assert name in error.body
