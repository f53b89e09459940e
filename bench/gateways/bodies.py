"""The same content as a request to each API."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from typing import Any, NamedTuple

from gateways import load

Body = dict[str, Any]
# Of the load generator's words, with the default corpus and tokenizer.
TOKENS_PER_WORD = 1.4


class Tool(NamedTuple):
    name: str
    description: str
    schema: Body


class Step(NamedTuple):
    """An assistant's message with a tool call, and the call's result."""

    text: str
    call_id: str
    tool: str
    arguments: Body
    result: str


class Content(NamedTuple):
    # Of the first user message, or of each document of a batch.
    words: int
    # The first user message, if it is not new in every request.
    task: str | None = None
    tools: tuple[Tool, ...] = ()
    steps: tuple[Step, ...] = ()
    documents: int = 1
    max_tokens: int = 4
    stream: bool = False

    @property
    def text(self) -> str:
        return self.task or load.words(self.words)

    @property
    def token_ids(self) -> str:
        return load.token_ids(round(self.words * TOKENS_PER_WORD))

    def batch(self, document: str) -> str | list[str]:
        return [document] * self.documents if self.documents > 1 else document


def agent_conversation(corpus: str, num_tools: int, num_steps: int) -> Content:
    """Returns an agent's turn: a history that recurs, and a last tool result that is new."""
    rng = random.Random(1)
    lines = [line for line in corpus.splitlines() if line.strip() and "@@" not in line]

    def passage(num_lines: int) -> str:
        return "\n".join(rng.choices(lines, k=num_lines))

    def build_tool(number: int) -> Tool:
        fields = {name: {"type": "string", "description": passage(1)} for name in ("path", "text")}
        schema = {"type": "object", "properties": fields, "required": list(fields)}
        return Tool(f"tool_{number}", passage(4), schema)

    def build_step(number: int) -> Step:
        arguments = {"path": f"src/file_{number}.txt", "text": passage(4)}
        result = load.words(200) if number == num_steps - 1 else f"→ {passage(20)}"
        return Step(passage(2), f"call_{number}", rng.choice(tools).name, arguments, result)

    tools = tuple(map(build_tool, range(num_tools)))
    steps = tuple(map(build_step, range(num_steps)))
    return Content(0, passage(10), tools, steps, stream=True)


def chat(content: Content) -> Body:
    messages: list[Body] = [{"role": "user", "content": content.text}]
    for step in content.steps:
        function = {"name": step.tool, "arguments": json.dumps(step.arguments)}
        call = {"id": step.call_id, "type": "function", "function": function}
        messages.append({"role": "assistant", "content": step.text, "tool_calls": [call]})
        messages.append({"role": "tool", "tool_call_id": step.call_id, "content": step.result})

    tools = [{"type": "function", "function": describe_function(tool)} for tool in content.tools]
    return {"messages": messages, **common_fields(content, tools=tools)}


def completions(content: Content) -> Body:
    return {"prompt": content.text, **common_fields(content)}


def responses(content: Content, strict: bool = False) -> Body:
    """Only this API enforces the tools' schemas by default, which is more work than Chat does."""
    items: list[Body] = [{"role": "user", "content": content.text}]
    for step in content.steps:
        call = {"call_id": step.call_id, "name": step.tool, "arguments": json.dumps(step.arguments)}
        items += [
            {"role": "assistant", "content": step.text},
            {"type": "function_call", **call},
            {"type": "function_call_output", "call_id": step.call_id, "output": step.result},
        ]

    tools = [
        {"type": "function", "strict": strict, **describe_function(tool)} for tool in content.tools
    ]
    return {"input": items, "store": False, **common_fields(content, "max_output_tokens", tools)}


def messages(content: Content) -> Body:
    turns: list[Body] = [{"role": "user", "content": content.text}]
    for step in content.steps:
        call = {"type": "tool_use", "id": step.call_id, "name": step.tool, "input": step.arguments}
        result = {"type": "tool_result", "tool_use_id": step.call_id, "content": step.result}
        turns.append({"role": "assistant", "content": [{"type": "text", "text": step.text}, call]})
        turns.append({"role": "user", "content": [result]})

    tools = [describe_function(tool, "input_schema") for tool in content.tools]
    return {"messages": turns, **common_fields(content, tools=tools)}


def vllm_tokens(content: Content) -> Body:
    sampling = {"max_tokens": content.max_tokens}
    return {"token_ids": content.token_ids, "sampling_params": sampling, "stream": content.stream}


def sglang_tokens(content: Content) -> Body:
    sampling = {"max_new_tokens": content.max_tokens}
    return {"input_ids": content.token_ids, "sampling_params": sampling, "stream": content.stream}


def describe_function(tool: Tool, schema_field: str = "parameters") -> Body:
    return {"name": tool.name, "description": tool.description, schema_field: tool.schema}


def common_fields(
    content: Content, limit_field: str = "max_tokens", tools: list[Body] | None = None
) -> Body:
    fields = {limit_field: content.max_tokens, "stream": content.stream}
    return {**fields, "tools": tools} if tools else fields


class Api(NamedTuple):
    path: str
    build_body: Callable[[Content], Body]

    @property
    def is_pooling(self) -> bool:
        return self.path == "/v1/embeddings"


APIS = {
    "chat": Api(load.CHAT, chat),
    "completions": Api("/v1/completions", completions),
    "responses": Api("/v1/responses", responses),
    "responses-stored": Api("/v1/responses", lambda content: responses(content) | {"store": True}),
    "responses-strict": Api("/v1/responses", lambda content: responses(content, strict=True)),
    "responses-both": Api(
        "/v1/responses", lambda content: responses(content, strict=True) | {"store": True}
    ),
    "messages": Api("/v1/messages", messages),
    "embeddings": Api("/v1/embeddings", lambda content: {"input": content.batch(content.text)}),
    "embeddings-ids": Api(
        "/v1/embeddings", lambda content: {"input": content.batch(content.token_ids)}
    ),
    "vllm-tokens": Api("/inference/v1/generate", vllm_tokens),
    "sglang-tokens": Api("/generate", sglang_tokens),
    "tokenize": Api("/tokenize", lambda content: {"prompt": content.text}),
    "detokenize": Api("/detokenize", lambda content: {"tokens": content.token_ids}),
}
