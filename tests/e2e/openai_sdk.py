"""End-to-end test with the OpenAI Python SDK: streaming, structured output, tool calls and error types.

Usage: openai_sdk.py BINARY MODEL

Runs one node with the real model, then one with a simulated engine that produces scripted output.
"""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading

import openai

PROMPTS = [
    "What is the capital of Italy?",
    "Write a haiku about birds.",
    "def fibonacci(n):",
    "Wie heißt die Hauptstadt von Österreich?",
    "List three colours, separated by commas.",
]
STARTUP_TIMEOUT_S = 60


TOOLS = [
    {
        "type": "function",
        "function": {
            "name": "weather",
            "description": "The weather of a city",
            "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
        },
    }
]
TOOL_CALL_OUTPUT = (
    '<think>They ask.</think>I look.\n<tool_call>\n{"name": "weather", "arguments": {"city": "Köln"}}\n</tool_call>'
)


def start_node(binary, data_dir, *args):
    """Returns the process and the fields of its `ready` line."""
    command = [binary, "up", "--bind", "127.0.0.1:0", "--http", "127.0.0.1:0", "--name", "sdk", *args]
    command += ["--data-dir", data_dir, "--workers", "1", "--log-level", "warn"]
    node = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    watchdog = threading.Timer(STARTUP_TIMEOUT_S, node.kill)
    watchdog.start()
    for line in node.stdout:
        if line.startswith("ready "):
            watchdog.cancel()
            return node, dict(re.findall(r"(\w+)=(\S+)", line))
    raise SystemExit(f"the node was not ready within {STARTUP_TIMEOUT_S} s")


def read_stream(client, **request):
    """Returns the text, finish reason and usage of a streamed chat completion."""
    text = ""
    finish = None
    usage = None
    for chunk in client.chat.completions.create(stream=True, stream_options={"include_usage": True}, **request):
        usage = chunk.usage or usage
        for choice in chunk.choices:
            text += choice.delta.content or ""
            finish = choice.finish_reason or finish
    return text, finish, usage


def check_streaming_matches_unary(client, model):
    for prompt in PROMPTS:
        for extra in (
            {"temperature": 0},
            {"temperature": 0.8, "seed": 7, "top_p": 0.9},
            {"temperature": 0, "stop": ["\n"]},
        ):
            request = {"model": model, "messages": [{"role": "user", "content": prompt}], "max_tokens": 40, **extra}
            unary = client.chat.completions.create(**request)
            text, finish, usage = read_stream(client, **request)
            assert text == unary.choices[0].message.content, (prompt, extra, text, unary.choices[0].message.content)
            assert finish == unary.choices[0].finish_reason, (prompt, extra)
            assert usage.completion_tokens == unary.usage.completion_tokens, (prompt, extra)
            assert usage.prompt_tokens == unary.usage.prompt_tokens, (prompt, extra)


def check_models_logprobs_and_completions(client, model):
    assert model in [entry.id for entry in client.models.list()]
    response = client.chat.completions.create(
        model=model,
        messages=[{"role": "user", "content": "Pick a word."}],
        n=3,
        max_tokens=8,
        seed=1,
        logprobs=True,
        top_logprobs=2,
    )
    assert [choice.index for choice in response.choices] == [0, 1, 2]
    assert all(len(token.top_logprobs) == 2 for choice in response.choices for token in choice.logprobs.content)
    legacy = client.completions.create(model=model, prompt="Once upon a time", max_tokens=12, temperature=0)
    chunks = client.completions.create(
        model=model, prompt="Once upon a time", max_tokens=12, temperature=0, stream=True
    )
    assert "".join(chunk.choices[0].text for chunk in chunks if chunk.choices) == legacy.choices[0].text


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


def check_structured_output(client, model):
    """Checks a Pydantic-style JSON schema (streaming and unary), choice and regex constraints."""
    request = {"model": model, "messages": [{"role": "user", "content": "Describe a book."}], "max_tokens": 300}
    schema = {"type": "json_schema", "json_schema": {"name": "Publication", "schema": SCHEMA, "strict": True}}
    for seed in range(5):
        reply = client.chat.completions.create(response_format=schema, seed=seed, n=2, **request)
        for choice in reply.choices:
            publication = json.loads(choice.message.content)
            assert choice.finish_reason == "stop" and list(publication) == SCHEMA["required"], publication
            assert 1 <= publication["pages"] <= 2000 and set(publication["genres"]) <= {"novel", "poetry", "essay"}, (
                publication
            )
        text, finish, _ = read_stream(client, response_format=schema, seed=seed, **request)
        assert (text, finish) == (reply.choices[0].message.content, "stop"), (text, reply.choices[0])
    constraint = {"guided_choice": ["yes", "no"]}
    reply = client.chat.completions.create(extra_body=constraint, **request)
    assert reply.choices[0].message.content in constraint["guided_choice"], reply
    constraint = {"structured_outputs": {"regex": "[0-9]{4}-[0-9]{2}"}}
    reply = client.completions.create(model=model, prompt="It happened in", max_tokens=20, extra_body=constraint)
    assert re.fullmatch("[0-9]{4}-[0-9]{2}", reply.choices[0].text), reply
    invalid = {"type": "json_schema", "json_schema": {"name": "Publication", "schema": {"type": "publication"}}}
    try:
        client.chat.completions.create(response_format=invalid, **request)
    except openai.BadRequestError as error:
        assert error.body["param"] == "response_format.json_schema.schema" and "publication" in error.body["message"], (
            error
        )
    else:
        raise AssertionError("an invalid schema was accepted")


def check_errors(client, model):
    message = [{"role": "user", "content": "x"}]
    for request, error_type in (
        ({"model": "no-such-model", "messages": message}, openai.NotFoundError),
        ({"model": model, "messages": []}, openai.BadRequestError),
        ({"model": model, "messages": message, "temperature": 9}, openai.BadRequestError),
    ):
        try:
            client.chat.completions.create(**request)
        except error_type as error:
            assert error.body["message"], error
        else:
            raise AssertionError(f"{request} was accepted")


STOP = "#STOP"


def scripted_output(text):
    """Returns the fault that makes the simulated engine generate `text` followed by the stop string.

    The simulated vocabulary has one token per byte, with the printable bytes first.
    """
    printable = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    order = printable + [byte for byte in range(0x100) if byte not in printable]
    return "output=" + ",".join(str(order.index(byte)) for byte in (text + STOP).encode())


def check_tools(client, model, inject_fault):
    """Checks a tool call round trip, both unary and accumulated from a stream by the SDK."""
    request = {
        "model": model,
        "tools": TOOLS,
        "stop": STOP,
        "messages": [{"role": "user", "content": "Does it rain in Köln?"}],
    }
    unary = client.chat.completions.create(**request)
    with client.chat.completions.stream(**request) as stream:
        accumulated = stream.get_final_completion()
    for completion in (unary, accumulated):
        choice = completion.choices[0]
        assert choice.finish_reason == "tool_calls", choice
        assert choice.message.content == "I look.", choice
        assert choice.message.reasoning_content == "They ask.", choice
        (call,) = choice.message.tool_calls
        assert (call.type, call.function.name) == ("function", "weather"), call
        assert json.loads(call.function.arguments) == {"city": "Köln"}, call
    assert unary.usage.completion_tokens_details.reasoning_tokens == len("<think>They ask.</think>")
    inject_fault(scripted_output("It rains."))
    call = unary.choices[0].message.tool_calls[0]
    request["messages"] += [unary.choices[0].message, {"role": "tool", "tool_call_id": call.id, "content": "rain"}]
    reply = client.chat.completions.create(**request).choices[0]
    assert (reply.message.content, reply.finish_reason) == ("It rains.", "stop"), reply
    assert read_stream(client, **request)[:2] == ("It rains.", "stop")


def run_checks(binary, args, checks):
    """Starts a node, calls `checks(client, model, inject_fault)` and verifies a clean shutdown."""
    with tempfile.TemporaryDirectory() as data_dir:
        node, ready = start_node(binary, data_dir, *args)

        def inject_fault(fault):
            key = os.path.join(data_dir, "cluster.key")
            command = [binary, "fault", "sdk/0", fault, "--node", ready["node"], "--key-file", key]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=60)

        try:
            client = openai.OpenAI(base_url=f"http://{ready['http']}/v1", api_key="none", max_retries=0, timeout=60)
            checks(client, ready["model"], inject_fault)
        finally:
            node.send_signal(signal.SIGTERM)
            code = node.wait(timeout=60)
        assert code == 0, f"the node exited with {code}"


def main():
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    binary = sys.argv[1]
    model = sys.argv[2]

    def check_model(client, name, _):
        check_streaming_matches_unary(client, name)
        check_models_logprobs_and_completions(client, name)
        check_structured_output(client, name)
        check_errors(client, name)

    run_checks(binary, ["--model", model], check_model)
    run_checks(
        binary,
        ["--engine", "simulated", "--fault", scripted_output(TOOL_CALL_OUTPUT), "--reasoning-parser", "qwen3"],
        check_tools,
    )
    print("OpenAI SDK: all checks passed")


if __name__ == "__main__":
    main()
