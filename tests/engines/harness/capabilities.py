"""Checks that a chat gets a capability, and that its answer equals that of vLLM's own chat API."""

import contextlib
import functools
import json
import random
import string
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from .client import Completion, Headers
from .kv_connector import BLOCK_SIZE, Deployment, Worker, measure
from .paths import model_dir
from .process import wait_until

MAX_NUM_SEQS = 8
NODE_ENV = {
    "STARLING_MAX_NUM_SEQS": str(MAX_NUM_SEQS),
    "STARLING_KV_HOST_SIZE": "256MiB",
    # These would react to the frozen engines and killed nodes of earlier tests.
    "STARLING_MECHANISMS": "ejection=off,exploration=off,rebalancing=off",
}
NEWLINE_TOKEN = "\u010a"


def random_text(seed: int, num_tokens: int) -> str:
    words = ["red", "green", "blue", "cat", "dog", "bird", "runs", "sees", "and", "the"]
    return " ".join(random.Random(seed).choices(words, k=num_tokens))


@functools.cache
def character_bias() -> dict[int, int]:
    """Limits the output to single characters. They repeat, so that penalties change the answer."""
    vocabulary = json.loads((model_dir() / "tokenizer.json").read_text())["model"]["vocab"]
    bias = dict.fromkeys(string.ascii_lowercase + '}>":,', 30)
    # vLLM's own grammar for tools allows a second call, and a call without newlines.
    bias |= {"<|im_end|>": 20, NEWLINE_TOKEN: 10}
    return {vocabulary[token]: value for token, value in bias.items()}


@dataclass
class Answer:
    """One choice of a chat completion."""

    content: str = ""
    tool_calls: str = ""
    finish_reason: str | None = None
    tokens: list[str] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list, compare=False)


def parse_answers(completion: Completion, span: range | None = None) -> dict[int, Answer]:
    """`span` selects the output positions whose tokens and log probabilities are kept."""
    answers: dict[int, Answer] = defaultdict(Answer)
    for choice in completion.choices:
        answer = answers[choice["index"]]
        message = choice.get("message") or choice["delta"]
        answer.content += message.get("content") or ""
        answer.finish_reason = choice.get("finish_reason")

        for call in message.get("tool_calls") or []:
            text = (call["function"].get("name") or "") + (call["function"].get("arguments") or "")
            # A parser may reformat the arguments.
            answer.tool_calls += text.replace(" ", "")
        for entry in (choice.get("logprobs") or {}).get("content") or []:
            answer.tokens.append(entry["token"])
            answer.logprobs.append(entry["logprob"])

    if span:
        for answer in answers.values():
            answer.tokens = [answer.tokens[position] for position in span]
            answer.logprobs = [answer.logprobs[position] for position in span]
    return dict(answers)


@functools.cache
def _ask_engine(deployment: Deployment, body: str) -> Completion:
    """A direct request bypasses the connector, and a new salt bypasses the prefix cache."""
    return deployment.workers[0].engine.chat("", **json.loads(body), cache_salt=uuid.uuid4().hex)


@dataclass
class Chat:
    """A greedy request, by default with a cache salt of its own."""

    deployment: Deployment
    params: dict[str, Any]
    # The output positions whose log probabilities are compared; by default all.
    logprob_span: range | None = None
    salt: str = field(default_factory=lambda: uuid.uuid4().hex)

    @property
    def body(self) -> dict[str, Any]:
        defaults = {"stream": True, "logprobs": True, "top_logprobs": 1}
        return {**defaults, "logit_bias": character_bias(), **self.params}

    @property
    def expected(self) -> Completion:
        return _ask_engine(self.deployment, json.dumps(self.body | {"stream": False}))

    @property
    def num_choices(self) -> int:
        return int(self.params.get("n", 1))

    @property
    def cacheable_tokens(self) -> int:
        """The prompt's full blocks. The engine always computes the last token."""
        return int(self.expected.usage["prompt_tokens"] - 1) // BLOCK_SIZE * BLOCK_SIZE

    def with_params(self, **params: Any) -> "Chat":
        return replace(self, params=self.params | params)

    def send(self, headers: Headers = None) -> Completion:
        return self.deployment.gateway.chat("", headers, **self.body, cache_salt=self.salt)

    def fill_cache(self, worker: Worker) -> None:
        self.with_params(max_tokens=2).send(worker.node.pin)
        worker.wait_idle()

    def verify(self, completion: Completion) -> Completion:
        actual = parse_answers(completion, self.logprob_span)
        expected = parse_answers(self.expected, self.logprob_span)
        assert actual == expected
        for name in ["prompt_tokens", "completion_tokens"]:
            assert completion.usage[name] == self.expected.usage[name], name

        tolerance = getattr(self.deployment.workers[0].engine, "logprob_tolerance", 0)
        for index, answer in expected.items():
            assert answer.logprobs
            assert actual[index].logprobs == pytest.approx(answer.logprobs, abs=tolerance)
        return completion

    def decisions(self, completion: Completion) -> list[Any]:
        """Returns the router's record of each attempt."""
        record = self.deployment.gateway.cli_json("requests", completion.headers["x-request-id"])
        return [decision for _, decision in record["decisions"]]


@contextlib.contextmanager
def interrupt(chat: Chat, headers: Headers = None) -> Iterator[Worker]:
    """Starts a chat, and yields its worker with the engine frozen during a response.

    Afterwards it verifies the answer.
    """
    workers = chat.deployment.workers
    # By a third of its answer, a forced tool call has reached its arguments.
    num_tokens = chat.expected.usage["completion_tokens"] // 3 // chat.num_choices

    def count_output() -> list[float]:
        return [worker.engine.metric(worker.engine.generated_metric) for worker in workers]

    before = count_output()

    def find_worker() -> Worker | None:
        assert not response.done(), response.result()
        counts = zip(workers, before, count_output(), strict=True)
        return next((each for each, old, new in counts if new - old > num_tokens), None)

    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(chat.send, headers)
        worker = wait_until(find_worker, "output")
        worker.engine.freeze()
        try:
            yield worker
        finally:
            worker.engine.resume()
    chat.verify(response.result())


def watch_counter(chat: Chat, name: str, **labels: str) -> Callable[[], float]:
    """Returns a function that reads by how much a counter of the gateway's node has grown."""
    gateway = chat.deployment.gateway
    before = gateway.metric(name, **labels)
    return lambda: gateway.metric(name, **labels) - before


def check_cache_routing(chat: Chat) -> None:
    """The router knows which worker has the prompt cached, and no full block is computed again."""
    for worker in chat.deployment.workers:
        chat = replace(chat, salt=uuid.uuid4().hex)
        chat.fill_cache(worker)
        completion = chat.verify(chat.send())
        assert completion.cached_tokens == chat.cacheable_tokens

        # The choice between that worker and a pull from it depends on measured speeds.
        decision = chat.decisions(completion)[0]
        [holder] = (each for each in decision["candidates"] if each["hit_blocks"])
        assert worker.node.name in str(holder["worker"])
        assert holder["hit_blocks"] == (decision["prompt_tokens"] - 1) // BLOCK_SIZE


def check_sessions(chat: Chat) -> None:
    """The router recognizes a conversation's second turn without a name, and the turn is a hit."""
    first_turn = chat.with_params(messages=chat.params["messages"][:-2], max_tokens=2).send()
    for worker in chat.deployment.workers:
        worker.wait_idle()
    second_turn = chat.verify(chat.send())

    first, second = (chat.decisions(turn)[0]["session"] for turn in (first_turn, second_turn))
    assert (second["name"], second["turn"]) == (first["name"], first["turn"] + 1)
    assert second_turn.cached_tokens >= first_turn.usage["prompt_tokens"] - BLOCK_SIZE


def check_failover(chat: Chat) -> None:
    """The worker's node is killed during a response, and the other worker completes it."""
    failovers = watch_counter(chat, "starling_gateway_failovers_total")
    restarts = watch_counter(chat, "starling_gateway_restarts_total")
    with contextlib.ExitStack() as cleanup, interrupt(chat) as worker:
        worker.node.kill()
        cleanup.callback(chat.deployment.wait_ready, worker)
        cleanup.callback(worker.node.restart)
    assert (failovers() if chat.body["stream"] else restarts()) > 0


def check_migration(chat: Chat) -> None:
    """The worker is drained during a response, and the other one continues from its KV blocks."""
    deployment = chat.deployment
    migrations = watch_counter(chat, "starling_gateway_migrations_total", outcome="migrated")
    with contextlib.ExitStack() as cleanup, interrupt(chat) as source:
        [target] = (worker for worker in deployment.workers if worker is not source)
        cleanup.callback(deployment.wait_ready, source)
        cleanup.callback(deployment.gateway.cli, "workers", "drain", "--undo", source.node.worker)
        counts = cleanup.enter_context(measure(target))
        # The engine must resume, because it saves its latest output only when the node asks.
        deployment.gateway.cli("workers", "drain", "--wait", "0", source.node.worker)

    assert migrations() == chat.num_choices
    assert counts["loaded_tokens"] >= chat.cacheable_tokens
    assert counts["computed_tokens"] <= chat.num_choices * BLOCK_SIZE


def check_preemption(chat: Chat) -> None:
    """Requests of a higher priority take all of the worker's slots during a response."""
    gateway = chat.deployment.gateway
    preemptions = watch_counter(chat, "starling_router_preemptions_total")
    low_priority = {"x-starling-priority": "10"}
    with ThreadPoolExecutor(MAX_NUM_SEQS) as pool, interrupt(chat, low_priority) as worker:
        # The frozen engine could not render a chat.
        urgent = [pool.submit(gateway.complete, "Hi", worker.node.pin) for _ in range(MAX_NUM_SEQS)]
        wait_until(preemptions, "a preemption", timeout=10)
    assert all(response.result().finish_reason for response in urgent)


def check_offloading(chat: Chat) -> None:
    """The engine's cache is cleared, and the prompt is restored from host memory."""
    worker = chat.deployment.workers[0]
    chat.fill_cache(worker)
    worker.clear_engine_cache()
    assert _load_prompt(chat, worker) == 0


def check_peer_pull(chat: Chat) -> None:
    """A worker loads the prompt from the other worker's cache."""
    peer, worker = chat.deployment.workers
    chat.fill_cache(peer)
    assert _load_prompt(chat, worker) >= chat.cacheable_tokens // BLOCK_SIZE * worker.block_bytes


def _load_prompt(chat: Chat, worker: Worker) -> float:
    """Checks that the engine loads all full blocks, and returns the bytes that came from a peer."""
    with measure(worker) as counts:
        completion = chat.send(worker.node.pin)

    chat.verify(completion)
    assert counts["loaded_tokens"] >= chat.cacheable_tokens
    # vLLM also counts the tokens of a load that fails.
    assert counts["host_blocks"] * BLOCK_SIZE >= chat.cacheable_tokens
    assert counts["computed_tokens"] <= chat.num_choices * BLOCK_SIZE
    return counts["received_bytes"]


def check_disaggregation(chat: Chat) -> None:
    """One worker prefills the prompt, once, and the other one decodes."""
    prefill, decode = chat.deployment.workers
    with measure(prefill) as prefilled, measure(decode) as decoded:
        completion = chat.send()

    chat.verify(completion)
    assert decoded["remote_prefills"] > 0
    assert decoded["computed_tokens"] <= 1 + (chat.num_choices - 1) * BLOCK_SIZE
    assert prefilled["computed_tokens"] <= chat.cacheable_tokens + chat.num_choices * BLOCK_SIZE
