"""The OpenAI Python SDK against the embedded engine and the default model."""

import json
import re
from collections.abc import Iterator
from typing import Any

import openai
import pytest

from harness import Cluster, model_dir
from scripted_engine import MODEL

PROMPTS = [
    "What is the capital of Italy?",
    "Write a haiku about birds.",
    "def fibonacci(n):",
    "Wie heißt die Hauptstadt von Österreich?",
    "List three colours, separated by commas.",
]


@pytest.fixture(scope="module")
def client() -> Iterator[openai.OpenAI]:
    with Cluster() as cluster:
        node = cluster.up("--model", model_dir(), "--served-model-name", MODEL, "--workers", 1)
        yield openai.OpenAI(base_url=f"{node.url}/v1", max_retries=0)
        assert node.terminate() == 0


def read_stream(client: openai.OpenAI, **request: Any) -> tuple[str, Any, Any]:
    """Returns the text, finish reason and usage of a streamed chat completion."""
    text = ""
    finish = None
    usage = None
    for chunk in client.chat.completions.create(
        stream=True, stream_options={"include_usage": True}, **request
    ):
        usage = chunk.usage or usage
        for choice in chunk.choices:
            text += choice.delta.content or ""
            finish = choice.finish_reason or finish
    return text, finish, usage


def test_streaming_matches_unary(client: openai.OpenAI) -> None:
    for prompt in PROMPTS:
        for extra in (
            {"temperature": 0},
            {"temperature": 0.8, "seed": 7, "top_p": 0.9},
            {"temperature": 0, "stop": ["\n"]},
        ):
            request = {
                "model": MODEL,
                "messages": [{"role": "user", "content": prompt}],
                "max_tokens": 40,
                **extra,
            }
            unary = client.chat.completions.create(**request)
            text, finish, usage = read_stream(client, **request)
            assert text == unary.choices[0].message.content, (prompt, extra)
            assert finish == unary.choices[0].finish_reason, (prompt, extra)
            assert usage.completion_tokens == unary.usage.completion_tokens, (prompt, extra)
            assert usage.prompt_tokens == unary.usage.prompt_tokens, (prompt, extra)


def test_models_logprobs_and_completions(client: openai.OpenAI) -> None:
    assert MODEL in [entry.id for entry in client.models.list()]

    response = client.chat.completions.create(
        model=MODEL,
        messages=[{"role": "user", "content": "Pick a word."}],
        n=3,
        max_tokens=8,
        seed=1,
        logprobs=True,
        top_logprobs=2,
    )
    assert [choice.index for choice in response.choices] == [0, 1, 2]
    assert all(
        len(token.top_logprobs) == 2
        for choice in response.choices
        for token in choice.logprobs.content
    )

    legacy = client.completions.create(
        model=MODEL, prompt="Once upon a time", max_tokens=12, temperature=0
    )
    chunks = client.completions.create(
        model=MODEL, prompt="Once upon a time", max_tokens=12, temperature=0, stream=True
    )
    assert (
        "".join(chunk.choices[0].text for chunk in chunks if chunk.choices)
        == legacy.choices[0].text
    )


SCHEMA = {
    "type": "object",
    "properties": {
        "title": {"type": "string", "maxLength": 40},
        "pages": {"type": "integer", "minimum": 1, "maximum": 2000},
        "genres": {"type": "array", "items": {"$ref": "#/$defs/Genre"}, "maxItems": 3},
        "author": {"anyOf": [{"type": "string", "maxLength": 40}, {"type": "null"}]},
    },
    "required": ["title", "pages", "genres", "author"],
    "additionalProperties": False,
    "$defs": {"Genre": {"type": "string", "enum": ["novel", "poetry", "essay"]}},
}


def test_structured_output(client: openai.OpenAI) -> None:
    """Checks a Pydantic-style JSON schema (streaming and unary), choice and regex constraints."""
    request = {
        "model": MODEL,
        "messages": [{"role": "user", "content": "Describe a book."}],
        "max_tokens": 300,
    }
    schema = {
        "type": "json_schema",
        "json_schema": {"name": "Publication", "schema": SCHEMA, "strict": True},
    }

    for seed in range(5):
        reply = client.chat.completions.create(response_format=schema, seed=seed, n=2, **request)
        for choice in reply.choices:
            publication = json.loads(choice.message.content)
            assert choice.finish_reason == "stop"
            assert list(publication) == SCHEMA["required"]
            assert 1 <= publication["pages"] <= 2000
            assert set(publication["genres"]) <= {"novel", "poetry", "essay"}

        text, finish, _ = read_stream(client, response_format=schema, seed=seed, **request)
        assert (text, finish) == (reply.choices[0].message.content, "stop"), (
            text,
            reply.choices[0],
        )

    constraint = {"guided_choice": ["yes", "no"]}
    reply = client.chat.completions.create(extra_body=constraint, **request)
    assert reply.choices[0].message.content in constraint["guided_choice"], reply

    constraint = {"structured_outputs": {"regex": "[0-9]{4}-[0-9]{2}"}}
    reply = client.completions.create(
        model=MODEL, prompt="It happened in", max_tokens=20, extra_body=constraint
    )
    assert re.fullmatch("[0-9]{4}-[0-9]{2}", reply.choices[0].text), reply

    invalid = {
        "type": "json_schema",
        "json_schema": {"name": "Publication", "schema": {"type": "publication"}, "strict": True},
    }
    with pytest.raises(openai.BadRequestError, match="`type`") as error:
        client.chat.completions.create(response_format=invalid, **request)
    assert error.value.param == "response_format.json_schema.schema"
