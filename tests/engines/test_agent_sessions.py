"""The router follows an agent's session through every kind of request and deployment.

Which sessions it then holds, and the resulting hit rates, are tested on a virtual clock in
`actors/src/router/scenarios/sessions.rs` and `bench/replay/src/tests/agent_sessions.rs`.
"""

import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from harness import Cluster, Node, model_dir, wait_until
from harness.process import WAIT_TIMEOUT_S
from harness.scripted_server import Reply, ScriptedServer, chunk, usage

NUM_TURNS = 2
PROMPT_TOKENS = 2000
SCHEMA = {"type": "json_schema", "json_schema": {"name": "step", "schema": {"type": "object"}}}
IMAGE = {"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}}
PASS_THROUGH = pytest.mark.parametrize(
    ("processing", "media"), [("engine", []), ("auto", [IMAGE])], ids=["text", "image"]
)
# A prompt that passes through is estimated at four bytes per token.
PASS_THROUGH_BYTES = 4 * PROMPT_TOKENS


class ToolCallingServer(ScriptedServer):
    """Has room for three prompts, and responds only while `gate` is set."""

    metrics = 'vllm:cache_config_info{block_size="16",num_gpu_blocks="448"} 1\n'

    def __init__(self) -> None:
        super().__init__()
        self.gate = threading.Event()
        self.gate.set()

    def respond(self, body: Any) -> Reply:
        self.gate.wait(WAIT_TIMEOUT_S)
        call = {"index": 0, "id": "1", "function": {"name": "test", "arguments": "{}"}}
        return Reply([chunk("tool_calls", tool_calls=[call]), usage(PROMPT_TOKENS, 1)])

    def start_node(self, cluster: Cluster, processing: str) -> Node:
        flags = ["--engine-url", self.url, "--model", model_dir(), "--processing", processing]
        # Without a limit on KV usage, only the session scheduler queues requests.
        flags += ["--queue-kv-percent", 0, "--max-session-wait-secs", WAIT_TIMEOUT_S]
        return cluster.up(*flags)

    def __exit__(self, *_: object) -> None:
        self.gate.set()
        super().__exit__()


def simulated_worker(cluster: Cluster) -> list[object]:
    """Returns the flags of a worker that caches three prompts."""
    timing = cluster.dir / "timing.toml"
    timing.write_text("[curve.terms]\nstep_ms = 1.0\nprefill_token_ms = 0.04")
    return [
        *("--engine", "simulated", "--timing", timing, "--adapters", "tuned"),
        *("--workers", 1, "--kv-cache-memory-mib", 35),
    ]


class Agents:
    """Unnamed conversations that share no prefix."""

    def __init__(self, node: Node, length: int = PROMPT_TOKENS, media: Sequence[Any] = ()) -> None:
        self.node = node
        texts = [{"type": "text", "text": digit * length} for digit in "0123"]
        self.conversations = [[{"role": "user", "content": [text, *media]}] for text in texts]

    def take_turn(self, messages: list[Any], params: dict[str, Any]) -> tuple[str, int]:
        """Extends a conversation, and returns the router's name for it and the turn's number."""
        reply = self.node.chat("", messages=messages, max_tokens=2, **params)
        messages += [
            {"role": "assistant", "content": "Tests pass."},
            {"role": "user", "content": "Now fix the next one."},
        ]

        # A turn ends for the router when its reservation does, which can be after the response.
        wait_until(lambda: self.node.metric("starling_router_reservations") == 0, "the turn's end")
        record = self.node.cli_json("requests", reply.headers["x-request-id"])
        sessions = [decision["session"] for _, decision in record["decisions"]]
        latest = max(filter(None, sessions), key=lambda session: session["turn"])
        return latest["name"], latest["turn"]

    def assert_sessions_are_followed(self, first_turn: int = 1, **params: Any) -> None:
        names = set()
        for expected in range(first_turn, first_turn + NUM_TURNS):
            for index, messages in enumerate(self.conversations):
                name, turn = self.take_turn(messages, params)
                assert turn == expected
                names.add((index, name))

        assert len(names) == len({name for _, name in names}) == len(self.conversations)


@pytest.mark.parametrize(
    "params",
    [{"n": 3}, {"model": "tuned", "response_format": SCHEMA}],
    ids=["n", "lora and schema"],
)
def test_tokenized_sessions_are_followed(cluster: Cluster, params: dict[str, Any]) -> None:
    node = cluster.up(*simulated_worker(cluster))
    Agents(node).assert_sessions_are_followed(**params)


@PASS_THROUGH
def test_pass_through_sessions_are_followed(
    cluster: Cluster, processing: str, media: list[Any]
) -> None:
    with ToolCallingServer() as server:
        node = server.start_node(cluster, processing)
        Agents(node, PASS_THROUGH_BYTES, media).assert_sessions_are_followed()


@PASS_THROUGH
def test_evicted_agent_waits_until_its_worker_has_room(
    cluster: Cluster, processing: str, media: list[Any]
) -> None:
    with ThreadPoolExecutor(4) as pool, ToolCallingServer() as server:
        node = server.start_node(cluster, processing)
        agents = Agents(node, PASS_THROUGH_BYTES, media)
        messages, *others = agents.conversations
        agents.take_turn(messages, {})

        server.gate.clear()
        num_requests = len(server.requests) + len(others)
        responses = [pool.submit(node.chat, "", messages=other) for other in others]
        wait_until(lambda: len(server.requests) == num_requests, "a full worker")
        responses.append(pool.submit(node.chat, "", messages=messages))
        wait_until(lambda: node.metric("starling_router_sessions_waiting") == 1, "a held agent")
        assert len(server.requests) == num_requests

        server.gate.set()
        assert all(response.result().finish_reason for response in responses)
        assert node.metric("starling_router_session_wait_seconds_sum") > 0


def test_disaggregated_sessions_are_followed(cluster: Cluster) -> None:
    worker = simulated_worker(cluster)
    node = cluster.up(*worker, "--worker-role", "decode")
    cluster.join(node, *worker, "--worker-role", "prefill")
    wait_until(lambda: node.count_routable_workers() == 2, "the prefill worker")
    Agents(node).assert_sessions_are_followed()


@pytest.mark.parametrize(
    ("revision", "next_turn"), [(1, NUM_TURNS + 1), (2, 1)], ids=["same version", "rollout"]
)
def test_sessions_are_followed_when_a_worker_is_replaced(
    cluster: Cluster, revision: int, next_turn: int
) -> None:
    worker = simulated_worker(cluster)
    node = cluster.up("--role", "gateway,router")
    old = cluster.join(node, *worker, "--label", "revision=1")
    wait_until(lambda: node.get("/v1/models")["data"], "the model")
    agents = Agents(node)
    agents.assert_sessions_are_followed()

    cluster.join(node, *worker, "--label", f"revision={revision}")
    wait_until(lambda: node.count_routable_workers() == 2, "the new worker")
    assert old.terminate() == 0
    wait_until(lambda: node.count_routable_workers() == 1, "the old worker to leave")

    agents.assert_sessions_are_followed(next_turn)
