"""Pass-through to a scripted server, across a link between a gateway and its workers."""

import json
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from typing import Any

import pytest

from harness import Cluster, HttpError, Node, free_port, model_dir, starling_binary, wait_until
from harness.client import API_KEY
from harness.scripted_server import ROLE, Reply, ScriptedServer, chunk, usage

HI = [{"role": "user", "content": "Hi"}]
# A request that one engine calls invalid is tried on a second, in case the first is at fault.
OPINIONS = 2
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}}]


def with_image(url: str = "data:image/png;base64,AAAA", **fields: Any) -> list[Any]:
    image = {"type": "image_url", "image_url": {"url": url}, **fields}
    return [{"role": "user", "content": [image, {"type": "text", "text": "What is this?"}]}]


def tenant(name: str) -> dict[str, str]:
    return {"authorization": f"Bearer secret-key-of-{name}"}


def modes(node: Node) -> list[str]:
    rows = node.cli_json("instances")
    return [row["processing"] for row in rows if row["processing"] and row["routable"] == "yes"]


def start_node(cluster: Cluster, server: ScriptedServer, *flags: object) -> Node:
    node = cluster.up("--engine-url", server.url, "--served-model-name", "ours", *flags)
    wait_until(lambda: modes(node), "a routable worker")
    return node


@pytest.fixture(scope="module")
def shared_server() -> Iterator[ScriptedServer]:
    with ScriptedServer() as server:
        server.models.append({"id": "tuned", "parent": "theirs", "root": "tuned"})
        yield server


@pytest.fixture(scope="module")
def gateway(module_cluster: Cluster, shared_server: ScriptedServer) -> Node:
    with (module_cluster.dir / "api.keys").open("a") as keys:
        keys.write("secret-key-of-a tenant=a\nsecret-key-of-b tenant=b\n")
        keys.write("secret-key-of-limited tenant=limited budget=6000\n")
    gateway = module_cluster.up("--role", "gateway,router")
    flags = ["--engine-url", shared_server.url, "--served-model-name", "ours"]
    # With an event source, routers keep an exact index for the workers.
    flags += ["--kv-events-endpoint", f"tcp://127.0.0.1:{free_port()}"]
    for _ in range(2):
        module_cluster.join(gateway, *flags, wait=False)
    wait_until(lambda: len(modes(gateway)) == 2, "both workers")
    return gateway


@pytest.fixture
def server(shared_server: ScriptedServer) -> ScriptedServer:
    shared_server.script.clear()
    shared_server.requests.clear()
    shared_server.disconnected.clear()
    return shared_server


@pytest.mark.parametrize("stream", [False, True])
def test_model_without_files_is_served(gateway: Node, server: ScriptedServer, stream: bool) -> None:
    assert modes(gateway) == ["engine"] * 2
    reply = gateway.chat("Hi", stream=stream, top_k=5)
    assert (reply.text, reply.finish_reason, reply.chunks[0]["model"]) == ("Hello", "stop", "ours")
    assert (reply.usage["prompt_tokens"], reply.usage["completion_tokens"]) == (7, 3)
    (sent,) = server.requests
    assert (sent["model"], sent["messages"], sent["top_k"]) == ("theirs", HI, 5)


@pytest.mark.parametrize(
    ("name", "arguments", "calls"),
    [("functions.F", "{}", ["f"]), ("undeclared", "{}", []), ("f", '{"a": ', None)],
)
def test_finishes_with_tool_calls_only_if_they_can_be_run(
    gateway: Node, server: ScriptedServer, name: str, arguments: str, calls: list[str] | None
) -> None:
    call = {"index": 0, "id": "call", "function": {"name": name, "arguments": arguments}}
    server.script.append(Reply([chunk(tool_calls=[call]), chunk("tool_calls")]))

    (choice,) = gateway.chat("Hi", tools=TOOLS).choices
    assert (choice["finish_reason"] == "tool_calls") == bool(calls)
    if calls is not None:
        returned = choice["message"].get("tool_calls") or []
        assert [call["function"]["name"] for call in returned] == calls


def test_reasoning_tool_calls_and_logprobs_survive(gateway: Node, server: ScriptedServer) -> None:
    token = {"token": "\ufffd", "logprob": -0.5, "bytes": [226]}
    entries = [{**token, "top_logprobs": [token]}]
    events = [
        chunk(reasoning="Hmm", logprobs={"content": entries}),
        chunk(tool_calls=[{"index": 1, "id": "functions.f:0", "function": {"name": "f"}}]),
        chunk(tool_calls=[{"index": 1, "function": {"name": "f", "arguments": '{"a": 1}'}}]),
        chunk("tool_calls"),
    ]
    server.script.append(Reply(events))
    (choice,) = gateway.chat("Hi", tools=TOOLS, logprobs=True, top_logprobs=1).choices
    (call,) = choice["message"]["tool_calls"]
    assert (call["id"], call["function"]["arguments"]) == ("functions.f:0", '{"a": 1}')
    assert choice["message"]["reasoning_content"] == "Hmm"
    assert (choice["logprobs"]["content"], choice["finish_reason"]) == (entries, "tool_calls")


def test_batch_is_split_by_prompt_and_choice(gateway: Node, server: ScriptedServer) -> None:
    body = {"model": "ours", "prompt": ["a", "b"], "n": 2, "seed": 5}
    reply = gateway.post("/v1/completions", body)
    assert [choice["text"] for choice in reply["choices"]] == ["Hello"] * 4
    assert (reply["usage"]["prompt_tokens"], reply["usage"]["completion_tokens"]) == (14, 12)
    sent = sorted((request["prompt"], request["seed"]) for request in server.requests)
    assert sent == [("a", 5), ("a", 6), ("b", 5), ("b", 6)]


@pytest.mark.parametrize("processing", ["engine", "gateway"])
def test_engine_gets_a_seed_only_from_the_client(cluster: Cluster, processing: str) -> None:
    with ScriptedServer(owner="other") as server:
        node = start_node(cluster, server, "--model", model_dir(), "--processing", processing)
        for seed in [None, 5]:
            node.complete("Hi", temperature=1, n=2, seed=seed)
        seeds = [request.get("seed") for request in server.requests]
        assert (seeds[:2], sorted(seeds[2:])) == ([None, None], [5, 6])


def test_responses_and_messages_apis_pass_through(gateway: Node, server: ScriptedServer) -> None:
    content = [{"type": "input_image", "image_url": "data:image/png;base64,AAAA"}]
    body = {"model": "ours", "input": [{"role": "user", "content": content}], "store": False}
    assert gateway.post("/v1/responses", body)["output"][0]["content"][0]["text"] == "Hello"
    assert server.requests[0]["messages"][0]["content"][0]["type"] == "image_url"
    reply = gateway.post("/v1/messages", {"model": "ours", "messages": HI, "max_tokens": 9})
    assert (reply["content"][0]["text"], reply["usage"]["input_tokens"]) == ("Hello", 7)


def test_output_limit_is_omitted_only_if_the_engine_rejects_it(
    gateway: Node, server: ScriptedServer
) -> None:
    messages = [{"role": "user", "content": "information " * 20_000}]
    body = {"model": "ours", "messages": messages, "max_tokens": 9}
    gateway.post("/v1/messages", body)
    overflow = Reply({"error": {"message": "This model's maximum context length is 9"}}, 400)
    server.script += [overflow] * OPINIONS
    gateway.post("/v1/messages", body)
    assert [request["max_tokens"] for request in server.requests] == [9, 9, 9, None]
    server.script += [overflow] * OPINIONS
    gateway.post("/v1/chat/completions", body)
    assert [request["max_tokens"] for request in server.requests[4:]] == [9, 9, None]
    server.script += [overflow] * 2 * OPINIONS
    with pytest.raises(HttpError, match="context_length_exceeded"):
        gateway.post("/v1/chat/completions", body)


def test_engine_tokenizes(gateway: Node, server: ScriptedServer) -> None:
    server.script += [Reply({"tokens": [4, 5], "count": 2})] * 2 + [Reply({"prompt": "Hi"})]
    body = {"model": "ours", "messages": HI}
    assert gateway.post("/tokenize", body)["tokens"] == [4, 5]
    assert gateway.post("/v1/messages/count_tokens", body) == {"input_tokens": 2}
    assert gateway.post("/detokenize", {"model": "ours", "tokens": [4]}) == {"prompt": "Hi"}


def test_engine_errors_reach_the_client_and_eject_no_worker(
    gateway: Node, server: ScriptedServer
) -> None:
    for status in [400, 404, 415, 422] * 4:
        server.script += [Reply({"error": {"message": "too many images"}}, status)] * OPINIONS
        with pytest.raises(HttpError, match=r"HTTP 400.*too many images"):
            gateway.chat("Hi", stream=True)
    for _ in range(6):
        server.script += [Reply({"error": {"message": "cannot fetch"}}, 500)] * 3
        with pytest.raises(HttpError, match="cannot fetch"):
            gateway.chat("", messages=with_image())
    assert gateway.metric("starling_router_ejections_total") == 0


def test_failure_before_the_first_token_is_retried(gateway: Node, server: ScriptedServer) -> None:
    server.script.append(Reply([ROLE]))
    assert gateway.chat("Hi", stream=True).text == "Hello"
    assert len(server.requests) == 2


def test_failure_after_streamed_output_is_an_error(gateway: Node, server: ScriptedServer) -> None:
    server.script.append(Reply([chunk(content="He")]))
    with pytest.raises(HttpError, match="worker_lost"):
        gateway.chat("Hi", stream=True)
    assert len(server.requests) == 1


def test_failure_after_unsent_output_restarts(gateway: Node, server: ScriptedServer) -> None:
    server.script.append(Reply([chunk(content="Lost")]))
    reply = gateway.chat("Restart", stream=False)
    assert (reply.text, reply.usage["completion_tokens"]) == ("Hello", 3)
    assert len(server.requests) == 2


@pytest.mark.parametrize("stream", [False, True])
def test_request_whose_client_has_seen_nothing_is_preempted(cluster: Cluster, stream: bool) -> None:
    with ScriptedServer() as server, ThreadPoolExecutor(1) as pool:
        node = start_node(cluster, server, "--max-num-seqs", 1)
        server.script.append(Reply([] if stream else [chunk(content="Lost")], hold=True))
        preempted = pool.submit(node.chat, "Later", stream=stream, priority=10)
        wait_until(lambda: not server.script, "the first attempt")

        assert node.chat("Now").text == "Hello"
        assert preempted.result().text == "Hello"
        assert node.metric("starling_router_preemptions_total") == 1


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("stream", [False, True])
def test_missing_capabilities_are_explained(gateway: Node, stream: bool) -> None:
    request = gateway.chat("Hi", stream=stream).headers["x-request-id"]
    explanation = gateway.cli("requests", request)
    assert "no migration: the request is passed through" in explanation
    assert ("no failover" in explanation) == ("no preemption" in explanation) == stream


def test_disconnect_cancels_the_engine_request(gateway: Node, server: ScriptedServer) -> None:
    server.script.append(Reply([chunk(content="He")], hold=True))
    gateway.stream("Hi").close()
    wait_until(server.disconnected.is_set, "the cancellation")
    wait_until(lambda: gateway.metric("starling_router_reservations") == 0, "the release")


def test_rate_limit_charges_the_engines_usage(gateway: Node, server: ScriptedServer) -> None:
    server.script.append(Reply([chunk("stop", content="Hi"), usage(1_000_000, 1)]))
    assert gateway.chat("Hi", tenant("limited")).finish_reason == "stop"
    with pytest.raises(HttpError, match="HTTP 429"):
        gateway.chat("Hi", tenant("limited"))


def test_tenants_and_adapters_get_separate_caches(gateway: Node, server: ScriptedServer) -> None:
    wait_until(lambda: len(gateway.get("/v1/models")["data"]) == 2, "the adapter")
    for name, model in [("a", "ours"), ("b", "ours"), ("a", "tuned")]:
        gateway.chat("Hi", tenant(name), model=model, cache_salt="same")
    assert len({request["cache_salt"] for request in server.requests}) == 3
    assert server.requests[-1]["model"] == "tuned"


@pytest.mark.usefixtures("server")
def test_prefix_hits_depend_on_the_image(gateway: Node) -> None:
    def hit_blocks(url: str) -> Any:
        request = gateway.chat("", messages=with_image(url)).headers["x-request-id"]
        rows = gateway.cli_json("requests")["requests"]
        return next(row["hit_blocks"] for row in rows if row["request"] == request)

    wait_until(lambda: hit_blocks("data:image/png;base64,cats") > 0, "a prefix hit")
    assert hit_blocks("data:image/png;base64,dogs") == 0


def test_engine_internals_never_reach_the_engine(gateway: Node, server: ScriptedServer) -> None:
    for url in ["file:///etc/passwd", " FILE:///etc/passwd", "/etc/passwd"]:
        with pytest.raises(HttpError, match=r"HTTP 400.*image_url\.url"):
            gateway.chat("", messages=with_image(url))
    with pytest.raises(HttpError, match=r"HTTP 400.*kv_transfer_params"):
        gateway.chat("Hi", kv_transfer_params={"do_remote_decode": True})
    messages = with_image(uuid="another-tenants-image")
    messages[0]["content"][1]["image_url"] = "file:///etc/passwd"
    gateway.chat("", messages=messages, future_engine_knob=1)
    (sent,) = server.requests
    assert sent["messages"] == with_image()
    assert "future_engine_knob" not in sent


def test_large_bodies_cross_the_link(gateway: Node, server: ScriptedServer) -> None:
    messages = with_image("data:image/png;base64," + "A" * (33 << 20))
    assert gateway.chat("", messages=messages).text == "Hello"
    assert server.requests[0]["messages"] == messages
    data = [{"embedding": "A" * (10 << 20)}]
    server.script.append(Reply({"model": "theirs", "data": data}))
    reply = gateway.post("/v1/embeddings", {"model": "ours", "input": "a"})
    assert reply == {"model": "ours", "data": data}


def test_tokens_of_embeddings_are_counted(gateway: Node, server: ScriptedServer) -> None:
    before = gateway.metric("starling_gateway_prompt_tokens_total")
    server.script.append(Reply({"model": "theirs", "data": [], "usage": {"prompt_tokens": 7}}))
    gateway.post("/v1/embeddings", {"model": "ours", "input": "a"})
    assert gateway.metric("starling_gateway_prompt_tokens_total") == before + 7


def test_batch_of_embeddings_gets_the_engines_response(
    cluster: Cluster, gateway: Node, server: ScriptedServer
) -> None:
    data = [{"index": 0, "embedding": [0.5]}]
    server.script.append(Reply({"model": "theirs", "data": data, "usage": {"prompt_tokens": 7}}))
    line = {"custom_id": "a", "method": "POST", "url": "/v1/embeddings"}
    path = cluster.dir / "requests.jsonl"
    path.write_text(json.dumps(line | {"body": {"model": "ours", "input": "a"}}))

    command = [starling_binary(), "batch", path, "--url", gateway.url, "--api-key", API_KEY]
    body = json.loads(subprocess.check_output(command))["response"]["body"]
    assert (body["model"], body["data"]) == ("ours", data)


def test_embeddings_on_a_chat_model_name_the_model(gateway: Node, server: ScriptedServer) -> None:
    server.script += [Reply({"detail": "Not Found"}, 404)] * OPINIONS
    with pytest.raises(HttpError, match=r"HTTP 400.*`ours`.*/v1/embeddings"):
        gateway.post("/v1/embeddings", {"model": "ours", "input": "a"})


def test_pooling_model_rejects_chat_and_recovers_from_a_stall(cluster: Cluster) -> None:
    with ScriptedServer(is_pooling=True) as server:
        node = start_node(cluster, server, "--engine-stall-timeout-secs", 1)
        assert modes(node) == ["pooling"]
        with pytest.raises(HttpError, match=r"HTTP 400.*`ours`"):
            node.chat("Hi")
        server.default = Reply({"results": []})
        server.script.append(Reply([], hold=True))
        body = {"model": "ours", "query": "a", "documents": ["b"]}
        # No other worker could take the request, so it stays on the server.
        with closing(node.send("/v1/rerank", body)):
            wait_until(lambda: "the server has recovered" in node.log(), "the probe")
            assert not server.disconnected.is_set()
        assert node.post("/v1/rerank", body) == {"results": []}


@pytest.mark.parametrize("version", ["", "0.1.dev1", "0.35.0", "0.36.0"])
def test_salt_goes_only_to_a_release_that_applies_it(cluster: Cluster, version: str) -> None:
    with ScriptedServer(is_pooling=True) as server:
        server.version = version
        server.default = Reply({"embeddings": {}})
        node = start_node(cluster, server)
        body = {"model": "ours", "texts": ["a"]}
        assert node.post("/v2/embed", body) == {"embeddings": {}}

        body["cache_salt"] = "private"
        if version == "0.36.0":
            node.post("/v2/embed", body)
            assert server.requests[-1]["cache_salt"]
        else:
            with pytest.raises(HttpError, match=r"HTTP 400.*cache-group=public"):
                node.post("/v2/embed", body)


def test_queued_request_is_refused_when_its_adapter_is_unloaded(cluster: Cluster) -> None:
    with ScriptedServer() as server, ExitStack() as connections:
        server.models.append({"id": "tuned", "parent": "theirs", "root": "tuned"})
        node = start_node(cluster, server, "--max-num-seqs", 1, "--queue-timeout-secs", 40)

        def send(model: str) -> HTTPConnection:
            body = {"model": model, "messages": HI}
            return connections.enter_context(closing(node.send("/v1/chat/completions", body)))

        # One running and one waiting request saturate the worker.
        for _ in range(2):
            server.script.append(Reply([chunk(content="Hi")], hold=True))
            send("ours")
        wait_until(lambda: node.metric("starling_router_decisions_total") == 2, "a full worker")
        queued = send("tuned")
        wait_until(lambda: node.metric("starling_router_queue_depth") == 1, "a queued request")

        server.models.pop()

        response = queued.getresponse()
        assert response.status == 503
        assert "tuned" in json.load(response)["error"]["message"]


def test_new_image_is_expanded_while_its_worker_is_saturated(cluster: Cluster) -> None:
    model = cluster.dir / "vision"
    shutil.copytree(model_dir(), model, ignore=shutil.ignore_patterns("*.safetensors"))
    (model / "chat_template.jinja").write_text(
        "{% for message in messages %}{% if message.content is string %}{{ message.content }}"
        "{% else %}{% for part in message.content %}{{ part.text or '<file_sep>' }}{% endfor %}"
        "{% endif %}{% endfor %}"
    )

    with ScriptedServer() as server, ExitStack() as connections:
        node = start_node(cluster, server, "--model", model, "--max-num-seqs", 1)
        server.script += [Reply([], hold=True)] * 2

        def send(messages: list[Any]) -> None:
            body = {"model": "ours", "messages": messages}
            connections.enter_context(closing(node.send("/v1/chat/completions", body)))

        for _ in range(3):
            send(HI)
        wait_until(lambda: node.metric("starling_router_queue_depth") == 1, "a queued request")
        wait_until(lambda: server.requests, "a running request")
        send(with_image())

        wait_until(lambda: len(server.requests) == 2, "the expansion")
        assert server.requests[1]["path"] == "/tokenize"
        assert node.metric("starling_router_queue_depth") == 1


def test_aliases_of_the_flag_and_the_engine_select_one_model(cluster: Cluster) -> None:
    with ScriptedServer() as server:
        server.models.append({**server.models[0], "id": "second"})
        node = start_node(cluster, server, "--served-model-name", "third", "claude-*")
        listed = [model["id"] for model in node.get("/v1/models")["data"]]
        assert listed == ["ours", "second", "third"]

        replies = {name: node.chat("Hi", model=name) for name in [*listed, "claude-haiku"]}
        assert all(reply.chunks[0]["model"] == name for name, reply in replies.items())
        assert len({reply.headers["x-starling-model-version"] for reply in replies.values()}) == 1
        assert "claude-haiku" not in node.request("/metrics").read().decode()
        with pytest.raises(HttpError, match="HTTP 404"):
            node.chat("Hi", model="claude")


def test_auto_uses_the_engine_only_where_the_gateway_cannot(cluster: Cluster) -> None:
    with ScriptedServer(owner="other") as server:
        node = start_node(cluster, server, "--model", model_dir())
        assert modes(node) == ["auto"]
        node.chat("Hi")
        node.chat("", messages=with_image())
        node.chat("Hi", response_format={"type": "json_object"})
        paths = [request["path"] for request in server.requests]
        assert paths == ["/v1/completions"] + ["/v1/chat/completions"] * 2
        # This server would ignore the field and return unconstrained text.
        with pytest.raises(HttpError, match=r"HTTP 400.*structured_outputs"):
            node.chat("Hi", structured_outputs={"regex": "a+"})


def test_missing_template_uses_the_engine_but_a_broken_one_needs_the_flag(cluster: Cluster) -> None:
    model = cluster.dir / "model"
    model.mkdir()
    for name in ["config.json", "tokenizer.json"]:
        (model / name).symlink_to(model_dir().absolute() / name)
    config = model / "tokenizer_config.json"
    config.write_text("{}")
    with ScriptedServer() as server:
        node = start_node(cluster, server, "--model", model)
        assert (modes(node), node.chat("Hi").text) == (["auto"], "Hello")
        config.write_text(json.dumps({"chat_template": "{% if"}))
        node = cluster.up("--engine-url", server.url, "--model", model, wait=False)
        wait_until(lambda: not node.is_running(), "the start-up failure")
        assert "--processing engine" in node.log()
        node = start_node(cluster, server, "--model", model, "--processing", "engine")
        assert node.chat("Hi").text == "Hello"


def test_gateway_mode_never_passes_through(cluster: Cluster) -> None:
    with ScriptedServer() as server:
        node = cluster.up("--engine-url", server.url, "--processing", "gateway", wait=False)
        wait_until(lambda: not node.is_running(), "the start-up failure")
        assert "pass --model" in node.log()
        node = start_node(cluster, server, "--model", model_dir(), "--processing", "gateway")
        with pytest.raises(HttpError, match=r"HTTP 400.*--processing"):
            node.chat("", messages=with_image())
        with pytest.raises(HttpError, match=r"HTTP 400.*`ours`"):
            node.post("/v1/embeddings", {"model": "ours", "input": "a"})
        assert not server.requests
