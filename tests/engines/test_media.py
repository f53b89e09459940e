"""Conversations with images on the token path, compared with vLLM's own chat API."""

import functools
import threading
from collections.abc import Callable, Iterator
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar

import pytest

from harness import Cluster, HttpError, capabilities, wait_until
from harness.capabilities import NODE_ENV, Chat, parse_answers, random_text
from harness.kv_connector import BLOCK_SIZE, Deployment, measure
from harness.selection import full_only
from harness.vision import SmolVlm, TinyQwen2Vl, image_part, random_png

pytestmark = pytest.mark.vllm

FIRST_IMAGE = random_png(0, width=196, height=336)
# These two have one size, and therefore the same token IDs.
IMAGE = random_png(1)
OTHER_IMAGE = random_png(2)
FALLBACKS = "starling_gateway_fallbacks_total"


@pytest.fixture(scope="module", params=[TinyQwen2Vl, full_only(SmolVlm)])
def deployment(request: pytest.FixtureRequest, release: str) -> Iterator[Deployment]:
    with Cluster() as cluster:
        env = NODE_ENV | {"STARLING_ALLOWED_MEDIA_HOSTS": "127.0.0.1"}
        deployment = Deployment(cluster, request.param.on_release(release), node_env=env)
        yield deployment
        assert deployment.gateway.metric(FALLBACKS, kind="media_pass_through") == 0


@pytest.fixture
def file_server(tmp_path: Path) -> Iterator[str]:
    """Serves `tmp_path`, and yields its URL."""
    handler = functools.partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def conversation(last_image: bytes | str, question_tokens: int = 70) -> list[object]:
    task = {"type": "text", "text": random_text(0, 342)}
    question = {"type": "text", "text": random_text(1, question_tokens)}
    return [
        {"role": "user", "content": [task, image_part(FIRST_IMAGE)]},
        {"role": "assistant", "content": "Stripes."},
        {"role": "user", "content": [image_part(last_image), question]},
    ]


def last_image_span(chat: Chat) -> range:
    """Finds the last run of image tokens in the engine's own prompt."""
    engine = chat.deployment.workers[0].engine
    tokens = engine.post("/tokenize", {"messages": chat.params["messages"]})["tokens"]
    image_token = max(set(tokens), key=tokens.count)
    end = len(tokens) - tokens[::-1].index(image_token)
    start = max(index for index in range(end) if tokens[index] != image_token) + 1
    return range(start, end)


@pytest.mark.parametrize(
    "check",
    [
        capabilities.check_offloading,
        capabilities.check_peer_pull,
        capabilities.check_migration,
        capabilities.check_failover,
    ],
)
def test_conversation_with_images(deployment: Deployment, check: Callable[[Chat], None]) -> None:
    # The answer must outlast a drain, so a faster model generates more.
    max_tokens = 64 if isinstance(deployment.workers[0].engine, SmolVlm) else 200
    check(Chat(deployment, {"messages": conversation(IMAGE), "max_tokens": max_tokens}))


def test_adjacent_text_parts_give_the_prompt_of_the_engine(deployment: Deployment) -> None:
    texts = [{"type": "text", "text": text} for text in ("red ", "cat", "dog")]
    for content in (texts, [image_part(IMAGE), *texts]):
        chat = Chat(deployment, {"messages": [{"role": "user", "content": content}]})
        chat.verify(chat.send())


def test_load_may_end_inside_an_image(deployment: Deployment) -> None:
    chat = Chat(deployment, {"messages": conversation(IMAGE, question_tokens=1)})
    assert chat.cacheable_tokens in last_image_span(chat)[1:]
    capabilities.check_peer_pull(chat)


@pytest.mark.parametrize("cache", ["engine", "host", "peer"])
def test_another_image_reuses_only_the_blocks_before_it(deployment: Deployment, cache: str) -> None:
    origin, peer = deployment.workers
    first = Chat(deployment, {"messages": conversation(IMAGE)})
    second = first.with_params(messages=conversation(OTHER_IMAGE))
    # The answer reveals which image the model saw.
    with pytest.raises(AssertionError):
        second.verify(first.expected)

    first.fill_cache(origin)
    if cache == "host":
        origin.clear_engine_cache()
    worker = peer if cache == "peer" else origin
    with measure(worker) as counts:
        completion = second.send(worker.node.pin)

    second.verify(completion)
    num_shared = last_image_span(second).start // BLOCK_SIZE * BLOCK_SIZE
    assert counts["computed_tokens"] == completion.usage["prompt_tokens"] - num_shared
    assert counts["loaded_tokens"] == (0 if cache == "engine" else num_shared)


def test_other_bytes_at_the_same_url_are_another_image(
    deployment: Deployment, file_server: str, tmp_path: Path
) -> None:
    worker = deployment.workers[0]
    by_url = Chat(deployment, {"messages": conversation(f"{file_server}/screen.png")})
    inline = by_url.with_params(messages=conversation(OTHER_IMAGE))
    (tmp_path / "screen.png").write_bytes(IMAGE)
    by_url.fill_cache(worker)

    (tmp_path / "screen.png").write_bytes(OTHER_IMAGE)
    completion = inline.verify(by_url.send(worker.node.pin))

    assert completion.cached_tokens == last_image_span(inline).start // BLOCK_SIZE * BLOCK_SIZE
    assert inline.send(worker.node.pin).cached_tokens == inline.cacheable_tokens


def test_tenants_share_neither_blocks_nor_processed_images(deployment: Deployment) -> None:
    gateway = deployment.gateway
    worker = deployment.workers[0]
    with Path(gateway.env["STARLING_API_KEYS_FILE"]).open("a") as keys:
        keys.write("key-of-north tenant=north scopes=pin\nkey-of-south tenant=south scopes=pin\n")
    north, south = (
        {"authorization": f"Bearer key-of-{name}", **worker.node.pin} for name in ("north", "south")
    )

    def has_keys() -> bool:
        try:
            gateway.request("/v1/models", headers=south).close()
        except HttpError:
            return False
        return True

    def count_processed_images() -> float:
        queries = worker.engine.metric("vllm:mm_cache_queries_total")
        return queries - worker.engine.metric("vllm:mm_cache_hits_total")

    wait_until(has_keys, "the new keys")
    chat = Chat(deployment, {"messages": conversation(IMAGE)})
    chat.verify(chat.send(north))
    assert chat.send(north).cached_tokens == chat.cacheable_tokens

    before = count_processed_images()
    assert chat.verify(chat.send(south)).cached_tokens == 0
    assert count_processed_images() - before >= 2


def test_engine_with_the_token_endpoint_is_recognized(deployment: Deployment) -> None:
    rows = deployment.gateway.cli_json("instances")
    assert any(row["kind"] == "worker" and "no-token-media" not in row["status"] for row in rows)


def test_images_pass_through_to_an_engine_without_the_token_endpoint(
    cluster: Cluster, release: str
) -> None:
    class Server(TinyQwen2Vl):
        model_flags: ClassVar = [
            flag for flag in TinyQwen2Vl.model_flags if flag != "--enable-scale-out"
        ]

    engine = cluster.start(Server.on_release(release))
    node = cluster.up(*engine.node_flags)

    actual, expected = (
        parse_answers(client.chat("", messages=conversation(IMAGE), logprobs=True, top_logprobs=1))
        for client in (node, engine)
    )
    assert actual == expected
    assert node.metric(FALLBACKS, kind="media_pass_through") == 1
    assert any("no-token-media" in row["status"] for row in node.cli_json("instances"))
