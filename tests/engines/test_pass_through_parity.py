"""Pass-through responses equal those of a real engine that is asked directly."""

import base64
import json
from typing import Any

import pytest

from harness import (
    SERVED_NAME,
    Cluster,
    Engine,
    HttpError,
    LlamaCpp,
    Node,
    Sglang,
    Vllm,
    wait_until,
)


def start_vllm(cluster: Cluster, model: str, *flags: str) -> Engine:
    class Server(Vllm):
        @classmethod
        def checkpoint(cls) -> str:
            return model

    return cluster.start(Server, "--max-model-len", 256, *flags)


def connect(cluster: Cluster, engine: Engine, *flags: str) -> Node:
    node = cluster.up("--engine-url", engine.url, *flags)
    wait_until(lambda: node.get("/v1/models")["data"], "the model")
    return node


def assert_same_document(engine: Engine, node: Node, path: str, **body: Any) -> None:
    body["model"] = SERVED_NAME
    volatile = {"id": None, "created": None}
    assert node.post(path, body) | volatile == approximately(engine.post(path, body) | volatile)


def approximately(value: Any) -> Any:
    """Allows for rounding, which depends on how the engine batches its inputs."""
    if isinstance(value, dict):
        return {key: approximately(item) for key, item in value.items()}
    if isinstance(value, list):
        return [approximately(item) for item in value]
    return pytest.approx(value, abs=1e-4) if isinstance(value, float) else value


@pytest.mark.vllm
def test_image(cluster: Cluster) -> None:
    one_tile = json.dumps({"do_image_splitting": False})
    flags = ["--mm-processor-kwargs", one_tile, "--skip-mm-profiling"]
    engine = start_vllm(cluster, "HuggingFaceTB/SmolVLM-256M-Instruct", *flags)
    node = connect(cluster, engine)

    answers = set()
    for pixel in [b"\xff\0\0", b"\0\0\xff"]:
        image = base64.b64encode(b"P6 16 16 255\n" + pixel * 256).decode()
        url = f"data:image/x-portable-pixmap;base64,{image}"
        content = [
            {"type": "image_url", "image_url": {"url": url}},
            {"type": "text", "text": "What color is this? Answer with one word."},
        ]
        messages = [{"role": "user", "content": content}]
        # A cache hit would change rounding, and with it the order of close tokens.
        actual, expected = (
            client.chat("", messages=messages, logprobs=True, top_logprobs=2, cache_salt="cold")
            for client in (node, engine)
        )
        assert (actual.text, actual.finish_reason) == (expected.text, expected.finish_reason)
        assert actual.usage["total_tokens"] == expected.usage["total_tokens"]
        logprobs = approximately(expected.choices[0]["logprobs"]["content"])
        assert actual.choices[0]["logprobs"]["content"] == logprobs
        assert node.chat("", messages=messages, stream=True).text == expected.text
        assert_same_document(engine, node, "/tokenize", messages=messages)
        answers.add(actual.text)

    assert len(answers) == 2


@pytest.mark.vllm
def test_embeddings(cluster: Cluster) -> None:
    engine = start_vllm(cluster, "sentence-transformers/all-MiniLM-L6-v2")
    node = connect(cluster, engine)
    for inputs in ["A starling.", ["One bird.", "A flock."], [[101, 4743, 102]]]:
        assert_same_document(engine, node, "/v1/embeddings", input=inputs, encoding_format="float")
    assert_same_document(engine, node, "/v1/embeddings", input="Bird", encoding_format="base64")
    with pytest.raises(HttpError, match=f"HTTP 400.*`{SERVED_NAME}`"):
        node.chat("Hi")


@pytest.mark.vllm
def test_rerank(cluster: Cluster) -> None:
    engine = start_vllm(cluster, "cross-encoder/ms-marco-MiniLM-L6-v2")
    node = connect(cluster, engine)
    documents = ["Rust is a language.", "A starling is a bird.", "Birds fly."]
    query = "What is a starling?"
    assert_same_document(engine, node, "/v1/rerank", query=query, documents=documents, top_n=2)
    with pytest.raises(HttpError, match=f"HTTP 400.*`{SERVED_NAME}`"):
        node.post("/v1/embeddings", {"model": SERVED_NAME, "input": "a"})


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(Vllm, marks=pytest.mark.vllm),
        pytest.param(Sglang, marks=[pytest.mark.sglang, pytest.mark.full]),
        pytest.param(LlamaCpp, marks=pytest.mark.llama_cpp),
    ],
)
def test_engine_mode(cluster: Cluster, kind: type[Engine]) -> None:
    engine = cluster.start(kind)
    node = connect(cluster, engine, "--processing", "engine")
    # The model continues these prompts with a wide margin, so rounding does not change the output.
    actual, expected = (client.chat("Hi", max_tokens=3) for client in (node, engine))
    assert actual.text == expected.text
    assert actual.usage["total_tokens"] == expected.usage["total_tokens"]
    actual = node.complete("1, 2, 3,", stop="6")
    # llama.cpp ignores a stop string outside a list.
    assert actual.text == engine.complete("1, 2, 3,", stop=["6"]).text
    if kind is Vllm:
        actual, expected = (
            client.complete("1, 2,", echo=True, logprobs=1) for client in (node, engine)
        )
        assert actual.text == expected.text
        assert actual.choices[0]["logprobs"] == approximately(expected.choices[0]["logprobs"])
