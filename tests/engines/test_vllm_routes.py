"""Each route of a real vLLM is served with the same response, or is listed with a reason.

The tables here generate docs/reference/api/vllm-differences.md.
"""

import json
import re
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from typing import Any, ClassVar

import pytest

from harness import ROOT, Client, Cluster, Engine, ForkedVllm, HttpError, Node, wait_until
from harness.generated_docs import assert_current, render_table
from harness.paths import NEWEST_VLLM
from harness.tiny_models import TinyVllm

PAGE = ROOT / "docs/reference/api/vllm-differences.md"
GENERATIVE = "smol"
POOLING = "embed"


class GenerativeVllm(TinyVllm):
    """Has vLLM's optional routes too. Only some architectures can make decisions."""

    release = NEWEST_VLLM
    config: ClassVar = {"model_type": "qwen3"}
    model_flags: ClassVar = ["--enable-scale-out", "--enable-tokenizer-info-endpoint"]

    @classmethod
    def base_env(cls) -> dict[str, str]:
        switches = ["SERVER_DEV_MODE", "ALLOW_RUNTIME_LORA_UPDATING", "ENABLE_RESPONSES_API_STORE"]
        return super().base_env() | {f"VLLM_{name}": "1" for name in switches}


class PoolingVllm(ForkedVllm):
    release = NEWEST_VLLM

    @classmethod
    def checkpoint(cls) -> str:
        return "sentence-transformers/all-MiniLM-L6-v2"

    @classmethod
    def base_command(cls) -> list[str]:
        return [*super().base_command(), "--max-model-len", "256", "--served-model-name", POOLING]


@pytest.fixture(scope="module")
def engines(module_cluster: Cluster) -> dict[str, Engine]:
    kinds: dict[str, type[Engine]] = {GENERATIVE: GenerativeVllm, POOLING: PoolingVllm}
    engines = {model: module_cluster.start(kind, wait=False) for model, kind in kinds.items()}
    module_cluster.wait_ready()
    return engines


@pytest.fixture(scope="module")
def node(module_cluster: Cluster, engines: dict[str, Engine]) -> Node:
    """Serves both models, and is the worker of the generative one."""
    node = module_cluster.up("--engine-url", engines[GENERATIVE].url)
    module_cluster.join(node, "--role", "worker", "--engine-url", engines[POOLING].url)
    wait_until(lambda: node.count_routable_workers() == 2, "both workers")
    return node


def whole(document: Any) -> Any:
    return {name: value for name, value in document.items() if name not in ("id", "created")}


def token_counts(document: Any) -> Any:
    usage = document["usage"].items()
    return {name: count for name, count in usage if isinstance(count, int) and "cache" not in name}


def completion(document: Any) -> Any:
    choices = [
        [
            choice["index"],
            choice["finish_reason"],
            choice.get("text") or choice["message"]["content"],
        ]
        for choice in document["choices"]
    ]
    return [document["object"], document["model"], choices, token_counts(document)]


def response(document: Any) -> Any:
    return [document["output"][0]["content"][0]["text"], token_counts(document)]


def answers(document: Any) -> Any:
    return [document["answers"], token_counts(document)]


@dataclass
class Probe:
    """A request, and the part of its response that must equal the engine's."""

    body: dict[str, Any] | None = None
    view: Callable[[Any], Any] = whole
    model: str = GENERATIVE
    note: str = ""

    def ask(self, client: Client, route: str) -> Any:
        body = None if self.body is None else {"model": self.model, **self.body}
        document = client.request(route.split()[1], body).read()
        return self.view(json.loads(document) if document.startswith(b"{") else None)


def chat(text: str) -> list[Any]:
    return [{"role": "user", "content": text}]


GREEDY = {"temperature": 0, "max_tokens": 4}
CHAT = {"messages": chat("Hi"), **GREEDY}
TEXT = {"prompt": "1, 2, 3,", **GREEDY}
TEXTS = ["A starling is a bird.", "Rust is a language."]
RESPONSE = {"input": "Hi", "temperature": 0, "max_output_tokens": 4}
RERANK = Probe({"query": "Birds", "documents": TEXTS, "top_n": 1}, model=POOLING)
SCORE = Probe({"queries": "Birds", "documents": TEXTS}, model=POOLING)
HEALTH = Probe(view=lambda _: None, note="Succeeds while the gateway is ready and has a worker.")
QUESTION = {"instructions": "Is it about birds?"}

SERVED = {
    "POST /v1/chat/completions": Probe(CHAT, completion),
    "POST /v1/chat/completions/batch": Probe(
        {"messages": [chat(text) for text in TEXTS], **GREEDY},
        completion,
        note="Each conversation is routed and limited as a chat of its own, on any engine.",
    ),
    "POST /v1/completions": Probe(TEXT, completion),
    "POST /v1/responses": Probe(RESPONSE, response),
    "POST /v1/messages": Probe(CHAT, lambda it: [it["content"][0]["text"], it["stop_reason"]]),
    "POST /v1/messages/count_tokens": Probe(
        {"messages": chat("Hi")}, lambda it: it["input_tokens"]
    ),
    "POST /inference/v1/generate": Probe(
        {"token_ids": [5, 6, 7], "sampling_params": GREEDY},
        lambda it: it["choices"][0]["token_ids"],
    ),
    "POST /invocations": Probe(CHAT, completion, note="Takes only chat and text completions."),
    "POST /generative_scoring": Probe(
        {"query": "Is it a bird? ", "items": TEXTS, "label_token_ids": [100, 200]}
    ),
    "POST /v1/decisions": Probe(
        {"input": TEXTS[0], "questions": [{"type": "predicate", **QUESTION}]},
        answers,
        note="`read_kwargs` gets 400.",
    ),
    "POST /v1/systemone": Probe(
        {"state": {"text": TEXTS[0]}, "questions": {"bird": {"type": "noul", **QUESTION}}},
        answers,
        note="`read_kwargs` gets 400. Media must be `data:` URLs.",
    ),
    "POST /v1/embeddings": Probe({"input": TEXTS}, model=POOLING),
    "POST /v2/embed": Probe({"texts": TEXTS, "truncate": "START", "max_tokens": 5}, model=POOLING),
    "POST /pooling": Probe({"input": TEXTS}, model=POOLING),
    "POST /rerank": RERANK,
    "POST /v1/rerank": RERANK,
    "POST /v2/rerank": RERANK,
    "POST /score": SCORE,
    "POST /v1/score": SCORE,
    "POST /tokenize": Probe({"prompt": TEXTS[0]}, lambda it: [it["tokens"], it["max_model_len"]]),
    "POST /detokenize": Probe({"tokens": [500, 600]}),
    "GET /v1/models": Probe(
        view=lambda it: [one["max_model_len"] for one in it["data"] if one["id"] == GENERATIVE],
        note="Lists the models of the whole cluster.",
    ),
    "GET /health": HEALTH,
    "GET /ping": HEALTH,
    "GET /load": Probe(view=list, note="Counts the requests in flight on this gateway."),
}
# Each of these has a test of its own.
STATEFUL = {
    "GET /v1/responses/{response_id}": "",
    "POST /v1/responses/{response_id}/cancel": "",
    "POST /ping": HEALTH.note,
    "GET /metrics": "A worker's node has [its engine's series]"
    "(../../guides/operate/observability.md#the-engines-own-metrics), with a `worker` label.",
}

# The paths that are not served, by what to use instead.
CLOSED = {
    "Engines can differ in version, and clients would take Starling's for a vLLM release."
    " Ask each engine for its own.": "/version",
    "Use [`starling adapters`](../../guides/serve/lora.md), which reaches every worker.": (
        "/v1/load_lora_adapter /v1/unload_lora_adapter /adapters /adapters/{adapter_name}"
    ),
    "Use [`starling weights`](../../guides/serve/weight-updates.md). An"
    " [RL trainer](../../guides/serve/reinforcement-learning.md) calls each engine itself.": (
        "/pause /resume /is_paused /init_weight_transfer_engine"
        " /shutdown_weight_transfer_engine /start_weight_update /start_draft_weight_update"
        " /update_weights /finish_weight_update /update_weight_version /weight_info"
        " /weight_checker /get_world_size"
    ),
    "Close the request's connection, or cancel a background response.": (
        "/abort_requests /inference/v1/abort_requests"
    ),
    "Starling [puts engines to sleep](../../guides/serve/sleeping-models.md) and wakes them.": (
        "/sleep /wake_up /is_sleeping /release_kv_cache_memory"
    ),
    "Send a new `cache_salt` to start from an empty prefix cache, or call the engine itself.": (
        "/reset_prefix_cache /reset_mm_cache /reset_encoder_cache"
    ),
    "These are steps of Starling's own [processing](../../concepts/codecs.md). Use `/tokenize`,"
    " `/detokenize` or `return_token_ids`.": (
        "/v1/chat/completions/render /v1/completions/render /v1/messages/render"
        " /v1/responses/render /v1/chat/completions/derender /v1/completions/derender"
        " /inference/v1/render_fingerprint"
    ),
    "Use `/health`, or `starling workers` for each engine's health.": "/health_generate",
    "These describe or control one engine, so call that engine itself.": (
        "/server_info /tokenizer_info /kv_event_sources /collective_rpc /scale_elastic_ep"
        " /is_scaling_elastic_ep"
    ),
}


@dataclass
class Refusal:
    """A request that vLLM accepts. `param` is the field that Starling's error names."""

    request: str
    remedy: str
    param: str
    path: str
    body: dict[str, Any]


CHATS = "/v1/chat/completions"
COMPLETIONS = "/v1/completions"
REFUSALS = [
    Refusal("No `model`", "Name the model.", "model", CHATS, {**CHAT, "model": None}),
    Refusal(
        "`n` above 16", "Send several requests.", "n", CHATS, {**CHAT, "n": 17, "temperature": 1}
    ),
    Refusal(
        "More than 128 prompts",
        "Raise [`--max-prompts`](../limits.md).",
        "prompt",
        COMPLETIONS,
        {**TEXT, "prompt": ["a"] * 129, "max_tokens": 1},
    ),
    Refusal(
        "More than 128 conversations in a batch",
        "Raise `--max-prompts`, and above 256 also `--max-choices`.",
        "messages",
        f"{CHATS}/batch",
        {"messages": [chat("a")] * 129, "max_tokens": 1},
    ),
    Refusal(
        "`use_beam_search`",
        "Sample several outputs with `n`.",
        "use_beam_search",
        COMPLETIONS,
        {**TEXT, "use_beam_search": True},
    ),
    Refusal(
        "`kv_transfer_params`",
        "Let Starling [disaggregate](../../guides/serve/disaggregation.md).",
        "kv_transfer_params",
        CHATS,
        {**CHAT, "kv_transfer_params": {"do_remote_decode": False}},
    ),
    Refusal(
        "More than 64 `stop_token_ids`",
        "Send fewer.",
        "stop_token_ids",
        COMPLETIONS,
        {**TEXT, "stop_token_ids": list(range(65))},
    ),
    Refusal(
        "Embeddings as raw bytes",
        "Use `base64` as the `encoding_format`.",
        "encoding_format",
        "/v1/embeddings",
        {"model": POOLING, "input": "a", "encoding_format": "bytes"},
    ),
    Refusal(
        "Embeddings on `/invocations`",
        "Use `/v1/embeddings`.",
        "messages",
        "/invocations",
        {"model": POOLING, "input": "a"},
    ),
]


def approximately(value: Any) -> Any:
    """Allows for rounding, which depends on how the engine batches its inputs."""
    if isinstance(value, dict):
        return {key: approximately(item) for key, item in value.items()}
    if isinstance(value, list):
        return [approximately(item) for item in value]
    return pytest.approx(value, abs=1e-3) if isinstance(value, float) else value


def list_routes(engines: dict[str, Engine]) -> set[str]:
    documents = [engine.get("/openapi.json")["paths"] for engine in engines.values()]
    paths = [item for document in documents for item in document.items()]
    return {f"{method.upper()} {path}" for path, methods in paths for method in methods}


def status_of(client: Client, route: str) -> int:
    method, path = route.split()
    with closing(client.send(path, {} if method == "POST" else None)) as connection:
        return connection.getresponse().status


@pytest.mark.vllm
def test_every_route_is_served_or_has_a_reason(engines: dict[str, Engine], node: Node) -> None:
    routes = list_routes(engines)
    served = SERVED.keys() | STATEFUL.keys()
    assert served - routes == set()

    others = routes - served
    assert {route.split()[1] for route in others} == set(" ".join(CLOSED.values()).split())
    assert {route for route in others if status_of(node, route) not in (404, 405)} == set()


@pytest.mark.vllm
@pytest.mark.parametrize("route", SERVED)
def test_response_equals_the_engines(engines: dict[str, Engine], node: Node, route: str) -> None:
    probe = SERVED[route]
    assert probe.ask(node, route) == approximately(probe.ask(engines[probe.model], route))


@pytest.mark.vllm
def test_stored_responses_and_ping_equal_the_engines(
    engines: dict[str, Engine], node: Node
) -> None:
    def observe(client: Client) -> Any:
        body = {"model": GENERATIVE, **RESPONSE, "store": True}
        stored = client.get(f"/v1/responses/{client.post('/v1/responses', body)['id']}")
        body |= {"background": True, "max_output_tokens": 2000, "ignore_eos": True}
        cancelled = client.post(
            f"/v1/responses/{client.post('/v1/responses', body)['id']}/cancel", {}
        )
        return [response(stored), cancelled["status"], status_of(client, "POST /ping")]

    assert observe(node) == observe(engines[GENERATIVE])


@pytest.mark.vllm
def test_node_has_every_metric_family_of_its_engine(engines: dict[str, Engine], node: Node) -> None:
    def families(client: Client, label: str = "") -> set[str]:
        lines = client.request("/metrics").read().decode().splitlines()
        types = {line for line in lines if line.startswith("# TYPE ")}
        samples = [line for line in lines if not line.startswith("#") and label in line]
        return types | {re.split("[{ ]", line)[0] for line in samples}

    node.chat("Hi", model=GENERATIVE)
    expected = families(engines[GENERATIVE])
    assert {"vllm:num_requests_waiting", "http_requests_total"} <= expected
    wait_until(lambda: expected <= families(node, f'worker="{node.worker}"'), "every family")


@pytest.mark.vllm
@pytest.mark.parametrize(
    "path",
    [
        "/v1/chat/completions/batch",
        "/generative_scoring",
        "/v1/decisions",
        "/v1/systemone",
        "/v2/embed",
    ],
)
def test_gateway_counts_the_tokens_that_the_engine_reports(node: Node, path: str) -> None:
    def counted() -> list[float]:
        return [
            node.metric(f"starling_gateway_{kind}_tokens_total") for kind in ("prompt", "output")
        ]

    probe = SERVED[f"POST {path}"]
    before = counted()
    document = node.post(path, {"model": probe.model, **(probe.body or {})})

    usage = document.get("usage") or document["meta"]["billed_units"]
    prompt = usage.get("prompt_tokens") or usage["input_tokens"]
    output = usage.get("completion_tokens") or usage.get("output_tokens", 0)
    assert counted() == [before[0] + prompt, before[1] + output]


@pytest.mark.vllm
@pytest.mark.parametrize("path", ["/generative_scoring", "/v1/decisions", "/v1/systemone"])
def test_label_scoring_shares_no_cache_across_salts(
    engines: dict[str, Engine], node: Node, path: str
) -> None:
    engine = engines[GENERATIVE]
    body = {"model": GENERATIVE, **(SERVED[f"POST {path}"].body or {})}
    [field] = body.keys() & {"query", "input", "state"}
    body[field] = "Starlings fly in flocks. " * 20

    def hits(salt: str) -> float:
        names = ["vllm:prefix_cache_hits_total", "vllm:request_success_total"]
        before, finished = map(engine.metric, names)
        node.post(path, {**body, "cache_salt": f"{path} {salt}"})
        wait_until(lambda: engine.metric(names[1]) > finished, "the engine's metrics")
        return engine.metric(names[0]) - before

    first, again, other = map(hits, ["a", "a", "b"])
    assert again > max(first, other)


@pytest.mark.vllm
@pytest.mark.parametrize("refusal", REFUSALS, ids=lambda refusal: refusal.param)
def test_listed_request_works_only_on_vllm(
    engines: dict[str, Engine], node: Node, refusal: Refusal
) -> None:
    body = {"model": GENERATIVE, **refusal.body}
    engines[body["model"] or GENERATIVE].request(refusal.path, body).close()
    with pytest.raises(HttpError, match="HTTP 400") as error:
        node.post(refusal.path, body)
    assert json.loads(error.value.body)["error"]["param"] == refusal.param


def test_page_is_current() -> None:
    def code(names: list[str]) -> str:
        return ", ".join(f"`{name}`" for name in names)

    notes = {route: probe.note for route, probe in SERVED.items()} | STATEFUL
    served = [
        [
            code([route for route in notes if notes[route] == note]),
            note or "Responds as vLLM does, within the limits below.",
        ]
        for note in dict.fromkeys(notes.values())
    ]
    closed = [[code(paths.split()), remedy] for remedy, paths in CLOSED.items()]
    refused = [[refusal.request, refusal.remedy] for refusal in REFUSALS]
    sections = [
        f"These tables are checked against vLLM {NEWEST_VLLM}.\n",
        "## Routes that are served\n",
        render_table(["Route", "Behavior"], served),
        "## Routes that are not served\n",
        render_table(["Path", "Instead"], closed),
        "## Requests that get 400\n",
        render_table(["vLLM accepts", "Instead"], refused),
    ]
    assert_current(PAGE, "\n".join(sections))
