"""Constraints on tool calls and reasoning, as enforced by each engine's grammar backend."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness import Cluster, HttpError, LlamaCpp, Node, Sglang, Vllm, model_dir
from harness.scripted_server import Reply, ScriptedServer, chunk, usage
from harness.selection import full_only

# Unused special tokens of the test model, which `reasoning_model` renames.
THINK_ID = 3
END_THINK_ID = 4
EOS_ID = 2
OPEN_BRACE_ID = 107
NEWLINE_ID = 198
YES_ID = 10407

ARGUMENTS = {"a": "x", "b": [2]}
SCHEMA = {
    "type": "object",
    "properties": {
        "a": {"type": "string", "pattern": "^x$"},
        "b": {"type": "array", "items": {"enum": [2]}, "minItems": 1, "maxItems": 1},
    },
    "required": ["a", "b"],
    "additionalProperties": False,
}


def tools(schema: Any, strict: bool = True) -> list[Any]:
    return [{"type": "function", "function": {"name": "f", "parameters": schema, "strict": strict}}]


def response_format(schema: Any) -> dict[str, Any]:
    return {"type": "json_schema", "json_schema": {"name": "answer", "schema": schema}}


def message(node: Node, **params: Any) -> Any:
    return node.chat("Hi", max_tokens=120, **params).choices[0]["message"]


def arguments(reply: Any) -> Any:
    [call] = reply["tool_calls"]
    return json.loads(call["function"]["arguments"])


@pytest.fixture(
    scope="module",
    params=[
        pytest.param(Vllm, marks=pytest.mark.vllm),
        pytest.param(Sglang, marks=pytest.mark.sglang),
        pytest.param(LlamaCpp, marks=pytest.mark.llama_cpp),
    ],
)
def engine_flags(request: pytest.FixtureRequest) -> Iterator[list[str]]:
    with Cluster() as cluster:
        yield cluster.start(request.param).node_flags


@pytest.mark.parametrize("parser", ["hermes", "pythonic", "qwen3_coder"])
def test_forced_call_has_the_models_format_and_bounded_whitespace(
    cluster: Cluster, engine_flags: list[str], parser: str
) -> None:
    node = cluster.up(*engine_flags, "--tool-call-parser", parser)
    reply = message(node, tools=tools(SCHEMA), tool_choice="required", logit_bias={NEWLINE_ID: 100})
    assert arguments(reply) == ARGUMENTS


def test_automatic_choice_and_non_strict_schemas(cluster: Cluster, engine_flags: list[str]) -> None:
    node = cluster.up(*engine_flags)
    assert (
        node.chat("Hi", tools=tools(SCHEMA), logit_bias={YES_ID: 100}, max_tokens=1).text == "yes"
    )
    reply = message(node, tools=tools(SCHEMA), response_format=response_format(SCHEMA))
    assert (json.loads(reply["content"]) if reply["content"] else arguments(reply)) == ARGUMENTS
    invalid = response_format({"type": "string", "pattern": "^([$"})
    assert node.chat("Hi", response_format=invalid, max_tokens=1, stream=True).text.startswith('"')


def reasoning_model(cluster: Cluster) -> Path:
    """Copies the test model's tokenizer, adding reasoning markers that are special tokens."""
    directory = cluster.dir / "model"
    directory.mkdir()
    for name in ["config.json", "tokenizer.json", "tokenizer_config.json"]:
        text = (model_dir() / name).read_text()
        text = text.replace("<repo_name>", "<think>").replace("<reponame>", "</think>")
        (directory / name).write_text(text)
    template = "{{ messages[0].content }}{% if enable_thinking %}<think>{% endif %}"
    (directory / "chat_template.jinja").write_text(template)
    return directory


@pytest.mark.vllm
@pytest.mark.parametrize(
    "flags", [full_only([]), ["--reasoning-parser", "qwen3"]], ids=["plain", "parser"]
)
def test_grammar_begins_after_reasoning(cluster: Cluster, flags: list[str]) -> None:
    model = reasoning_model(cluster)
    engine = cluster.vllm("--tokenizer", model, *flags)
    node = cluster.up("--engine", "vllm", "--engine-url", engine.url, "--model", model)
    for is_open, bias in [
        (True, {END_THINK_ID: 100}),
        (False, {THINK_ID: 100, END_THINK_ID: 70}),
        # Only the grammar keeps "yes" out. The brace must come next, or the model may spell
        # "<think>" with ordinary tokens.
        (False, {YES_ID: 100, OPEN_BRACE_ID: 50, THINK_ID: -100}),
    ]:
        reply = message(
            node,
            response_format=response_format(SCHEMA),
            chat_template_kwargs={"enable_thinking": is_open},
            logit_bias=bias,
            frequency_penalty=2,
        )
        assert json.loads(reply["content"]) == ARGUMENTS


def tokens(*ids: int) -> Reply:
    return Reply([{"choices": [{"token_ids": [*ids, EOS_ID], "finish_reason": "stop"}]}])


@pytest.fixture
def server() -> Iterator[ScriptedServer]:
    with ScriptedServer() as server:
        yield server


def connect(cluster: Cluster, server: ScriptedServer, kind: str = "vllm") -> Node:
    model = reasoning_model(cluster)
    return cluster.up("--engine", kind, "--engine-url", server.url, "--model", model)


def test_deferred_grammar_applies_even_if_the_model_skips_reasoning(
    cluster: Cluster, server: ScriptedServer
) -> None:
    node = connect(cluster, server)
    server.script += [
        Reply({"choices": [{"text": "Okay"}]}),
        tokens(THINK_ID, END_THINK_ID, YES_ID),
    ]
    server.script += [tokens(NEWLINE_ID), tokens(YES_ID)]
    for _ in range(2):
        assert node.chat("Hi", guided_choice=["yes"]).text == "yes"
    _probe, reasoned, skipped, resent = server.requests
    assert "think" not in reasoned["structured_outputs"]["structural_tag"]
    assert resent["prompt"] == [*skipped["prompt"], THINK_ID, END_THINK_ID]


def test_rejected_schema_is_relaxed_unless_strict(cluster: Cluster, server: ScriptedServer) -> None:
    node = connect(cluster, server)
    rejection = Reply({"error": {"message": "Invalid grammar: root ::= x"}}, 400)
    server.script += [Reply({"choices": [{"text": "~"}]}), rejection, tokens(YES_ID), rejection]
    assert node.chat("Hi", response_format=response_format(SCHEMA), stream=True).text == "yes"
    full, relaxed = (each["structured_outputs"]["structural_tag"] for each in server.requests[1:])
    assert "minItems" in full
    assert "minItems" not in relaxed
    assert "</think>" in relaxed
    with pytest.raises(HttpError) as error:
        node.chat("Hi", guided_json=SCHEMA)
    assert json.loads(error.value.body)["error"]["param"] == "guided_json"
    assert "::=" not in error.value.body


def test_engine_without_grammars_gets_the_chat_request(
    cluster: Cluster, server: ScriptedServer
) -> None:
    node = connect(cluster, server, "openai")
    call = {"index": 0, "id": "a", "function": {"name": "f", "arguments": json.dumps(ARGUMENTS)}}
    server.default = Reply([chunk("tool_calls", tool_calls=[call]), usage(7, 3)])
    for choice in ["auto", "required"]:
        assert arguments(message(node, tools=tools(SCHEMA), tool_choice=choice)) == ARGUMENTS
        assert server.requests[-1]["path"] == "/v1/chat/completions"
        assert server.requests[-1]["tools"] == tools(SCHEMA)
