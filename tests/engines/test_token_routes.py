"""The gateway's token routes respond as the engines' own do."""

import base64
import json
import struct
import uuid
from collections.abc import Iterator
from typing import Any, ClassVar

import pytest

from harness import Client, Cluster, HttpError, Node, Sglang, Stream
from harness.kv_connector import Deployment, measure, random_prompt
from harness.paths import NEWEST_VLLM
from harness.tiny_models import TinyNemotronH, TinyVllm

VLLM = "/inference/v1/generate"
SGLANG = "/generate"
CAPTURE = "--enable-return-routed-experts"
PROMPT = random_prompt(0, 70)
IDS_PER_ROW = 4


class TinyMoe(TinyVllm):
    release = NEWEST_VLLM
    config: ClassVar = {
        "model_type": "qwen3_moe",
        "num_experts": 8,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 128,
    }


class WideMoe(TinyMoe):
    """Has 8 KiB of routed experts per token in SGLang."""

    config: ClassVar = {
        **TinyMoe.config,
        "num_hidden_layers": 16,
        "num_experts": 128,
        "num_experts_per_tok": 128,
        "moe_intermediate_size": 8,
    }


def vllm_body(prompt: list[int] = PROMPT, **sampling: object) -> dict[str, Any]:
    return {"token_ids": prompt, "sampling_params": {"temperature": 0, "max_tokens": 8, **sampling}}


def sglang_body(**sampling: object) -> dict[str, Any]:
    params = {"temperature": 0, "max_new_tokens": 8, **sampling}
    return {"input_ids": PROMPT, "sampling_params": params, "return_logprob": True}


def stream(client: Client, route: str, body: dict[str, Any]) -> Stream:
    return Stream(client.request(route, {**body, "stream": True}))


def uncached_choice(engine: Client, body: dict[str, Any]) -> Any:
    return engine.post(VLLM, {**body, "cache_salt": uuid.uuid4().hex})["choices"][0]


def assert_contains(actual: Any, expected: Any) -> None:
    """Allows for rounding, added fields and omitted nulls."""
    if isinstance(expected, dict):
        for name, value in expected.items():
            assert_contains(actual.get(name), value)
    elif isinstance(expected, list):
        for pair in zip(actual, expected, strict=True):
            assert_contains(*pair)
    else:
        assert actual == pytest.approx(expected, abs=1e-3)


def npy_ids(encoded: str) -> list[int]:
    return list(base64.b64decode(encoded).split(b"\n", 1)[1])


def int32_ids(encoded: str) -> list[int]:
    return [value for [value] in struct.iter_unpack("<i", base64.b64decode(encoded))]


@pytest.mark.vllm
class TestVllm:
    @pytest.fixture(scope="class")
    @classmethod
    def fleet(cls) -> Iterator[Deployment]:
        with Cluster() as cluster:
            yield Deployment(cluster, TinyMoe, CAPTURE, "--enable-scale-out")

    @pytest.mark.parametrize(
        "sampling",
        [
            {},
            {"logprobs": 2, "routed_experts_prompt_start": 40},
            {"temperature": 1, "seed": 3, "n": 2},
            {"logit_bias": {5000: 100}, "stop_token_ids": [5000], "min_tokens": 2},
            {"logit_bias": {2: 100}},
            {"structured_outputs": {"regex": "[0-9]{3}"}},
        ],
    )
    def test_response_equals_the_engines(self, fleet: Deployment, sampling: Any) -> None:
        body = {**vllm_body(**sampling), "return_token_ids": True}
        expected = fleet.workers[0].engine.post(VLLM, body)
        actual = fleet.gateway.post(VLLM, body)

        for choice in expected["choices"]:
            assert len(set(npy_ids(choice["routed_experts"]))) > 2
        assert_contains(actual["choices"], expected["choices"])
        assert actual["prompt_token_ids"] == PROMPT
        assert actual["usage"]["total_tokens"] == expected["usage"]["total_tokens"]

    def test_prompt_logprobs_equal_the_engines(self, fleet: Deployment) -> None:
        def score(client: Client) -> list[Any]:
            response = client.post(VLLM, vllm_body(prompt_logprobs=0))
            entries = zip(response["prompt_logprobs"][1:], PROMPT[1:], strict=True)
            scores = [entry[str(token)]["logprob"] for entry, token in entries]
            return [scores, response["choices"][0]["token_ids"]]

        assert_contains(score(fleet.gateway), score(fleet.workers[0].engine))

    def test_other_routes_return_the_same_experts(self, fleet: Deployment) -> None:
        expected = uncached_choice(fleet.workers[0].engine, vllm_body())["routed_experts"]

        completion = fleet.gateway.complete(PROMPT, routed_experts_prompt_start=0)
        assert completion.choices[0]["routed_experts"] == expected
        response = fleet.gateway.post(SGLANG, {**sglang_body(), "return_routed_experts": True})
        assert int32_ids(response["meta_info"]["routed_experts"]) == npy_ids(expected)

    @pytest.mark.parametrize("start", [0, 299])
    def test_experts_are_right_for_an_offloaded_prefix(self, fleet: Deployment, start: int) -> None:
        worker = fleet.workers[0]
        prompt = random_prompt(start + 1, 300)
        body = vllm_body(prompt, routed_experts_prompt_start=start)
        fleet.gateway.complete(prompt, worker.node.pin)
        worker.clear_engine_cache()

        with measure(worker) as counts:
            response = fleet.gateway.request(VLLM, {**body, "stream": True}, worker.node.pin)
            actual = Stream(response).finish().choices[-1]

        assert actual["routed_experts"] == uncached_choice(worker.engine, body)["routed_experts"]
        assert (counts["loaded_tokens"] > 0) == (start > 0)

        # The blocks that were loaded are now in the engine's cache, but have no rows.
        body = vllm_body(prompt)
        [actual] = json.load(fleet.gateway.request(VLLM, body, worker.node.pin))["choices"]
        assert actual["routed_experts"] == uncached_choice(worker.engine, body)["routed_experts"]

    @pytest.mark.parametrize(("method", "penalty"), [("prompt", 0), ("connector", 0.5)])
    def test_experts_cover_a_stream_that_failed_over(
        self, fleet: Deployment, method: str, penalty: float
    ) -> None:
        fleet.wait_ready()
        body = vllm_body(max_tokens=400, ignore_eos=True, logprobs=1, presence_penalty=penalty)
        expected = uncached_choice(fleet.workers[0].engine, body)

        chunks = stream(fleet.gateway, VLLM, body)
        for _ in range(5):
            next(chunks)
        [busy] = [each for each in fleet.workers if each.engine.metric(TinyMoe.running_metric)]
        busy.node.restart(wait=False)
        choices = chunks.finish().choices

        entries = [entry for choice in choices for entry in choice["logprobs"]["content"]]
        assert [entry["token_id"] for entry in entries] == expected["token_ids"]
        assert choices[-1]["routed_experts"] == expected["routed_experts"]
        assert choices[-1]["weight_versions"] == expected["weight_versions"]
        [other] = [each for each in fleet.workers if each is not busy]
        assert other.node.metric("starling_engine_resumes_total", method=method) == 1

    @pytest.mark.parametrize("start", [0, 1199])
    def test_experts_are_right_with_a_prefill_worker(self, fleet: Deployment, start: int) -> None:
        fleet.switch_roles(("prefill", "decode"))
        body = vllm_body(random_prompt(start + 7, 1200), routed_experts_prompt_start=start)

        with measure(fleet.workers[1]) as decode:
            [actual] = fleet.gateway.post(VLLM, body)["choices"]

        assert decode["loaded_tokens"] == start
        assert_contains(actual, uncached_choice(fleet.workers[0].engine, body))
        fleet.workers[0].wait_idle()


@pytest.mark.sglang
class TestSglang:
    @pytest.fixture(scope="class")
    @classmethod
    def engine(cls, module_cluster: Cluster) -> Sglang:
        return module_cluster.sglang("--model-path", TinyMoe.checkpoint(), CAPTURE)

    @pytest.fixture(scope="class")
    @classmethod
    def node(cls, module_cluster: Cluster, engine: Sglang) -> Node:
        return module_cluster.up(*engine.node_flags)

    @pytest.mark.parametrize(
        "body",
        [
            sglang_body(),
            sglang_body(logit_bias={5000: 100}, stop_token_ids=[5000], no_stop_trim=True),
            {**sglang_body(), "input_ids": None, "text": "1, 2, 3,"},
            {**sglang_body(), "logprob_start_len": 60, "top_logprobs_num": 2},
        ],
    )
    def test_response_equals_the_engines(self, engine: Sglang, node: Node, body: Any) -> None:
        expected = engine.post(SGLANG, body)
        expected["meta_info"] = {
            name: value
            for name, value in expected["meta_info"].items()
            if name.endswith(("_logprobs", "finish_reason", "prompt_tokens", "completion_tokens"))
        }
        assert_contains(node.post(SGLANG, body), expected)

    @pytest.mark.parametrize("start", [0, 40])
    def test_stream_ends_with_the_engines_experts(
        self, engine: Sglang, node: Node, start: int
    ) -> None:
        body = {**sglang_body(), "return_routed_experts": True, "routed_experts_start_len": start}
        *_, expected = stream(engine, SGLANG, body)
        *_, actual = stream(node, SGLANG, body)

        ids = int32_ids(actual["meta_info"]["routed_experts"])
        assert ids == int32_ids(expected["meta_info"]["routed_experts"])
        assert len(ids) == (len(PROMPT) + 7 - start) * IDS_PER_ROW
        assert len(set(ids)) > 2
        assert actual["output_ids"] == expected["output_ids"]

    def test_vllms_route_is_served_without_experts(self, engine: Sglang, node: Node) -> None:
        [choice] = node.post(VLLM, vllm_body())["choices"]
        assert choice["token_ids"] == engine.post(SGLANG, sglang_body())["output_ids"]
        assert choice["routed_experts"] is None

        with pytest.raises(HttpError, match=r"HTTP 400.*routed_experts_prompt_start"):
            node.post(VLLM, vllm_body(routed_experts_prompt_start=0))


@pytest.mark.sglang
def test_experts_may_exceed_a_frame(cluster: Cluster) -> None:
    engine = cluster.sglang("--model-path", WideMoe.checkpoint(), CAPTURE)
    node = cluster.up(*engine.node_flags)
    body = sglang_body(max_new_tokens=1)
    body |= {"input_ids": random_prompt(0, 1200), "return_routed_experts": True}

    def fetch(client: Client) -> bytes:
        response = client.post(SGLANG, {**body, "cache_salt": uuid.uuid4().hex})
        return base64.b64decode(response["meta_info"]["routed_experts"])

    actual = fetch(node)
    assert len(actual) > 8 << 20
    assert actual == fetch(engine)


@pytest.mark.sglang
def test_engine_without_capture_names_the_flag(cluster: Cluster) -> None:
    node = cluster.up(*cluster.sglang("--model-path", TinyMoe.checkpoint()).node_flags)
    with pytest.raises(HttpError, match=f"HTTP 400.*{CAPTURE}"):
        node.post(SGLANG, {**sglang_body(), "return_routed_experts": True})


@pytest.mark.sglang
def test_preferred_sampling_applies_only_where_the_engine_applies_it(cluster: Cluster) -> None:
    # A negative penalty repeats tokens, so the output shows whether the penalty was applied.
    preferred = {"top_k": 1, "max_new_tokens": 12, "frequency_penalty": -2}
    flags = ["--preferred-sampling-params", json.dumps(preferred)]
    engine = cluster.sglang("--model-path", TinyMoe.checkpoint(), *flags)
    node = cluster.up(*engine.node_flags)

    def generate(client: Client, **sampling: object) -> Any:
        return client.post(SGLANG, {"input_ids": PROMPT, "sampling_params": sampling})["output_ids"]

    expected = generate(engine)
    overridden = generate(engine, frequency_penalty=0)
    assert len(expected) == 12
    assert expected != overridden

    assert generate(node) == expected
    assert generate(node, frequency_penalty=0) == overridden
    completion = node.complete(PROMPT, max_tokens=12, return_token_ids=True)
    assert completion.choices[0]["token_ids"] == overridden


@pytest.mark.vllm
def test_hybrid_model_continues_a_rollout_from_offloaded_state(cluster: Cluster) -> None:
    fleet = Deployment(cluster, TinyNemotronH.on_release(NEWEST_VLLM), "--enable-scale-out")
    worker = fleet.workers[0]
    prompt = random_prompt(1, 640)

    def generate(token_ids: list[int]) -> Any:
        response = fleet.gateway.request(VLLM, vllm_body(token_ids, logprobs=1), worker.node.pin)
        return json.load(response)["choices"][0]

    next_turn = prompt + generate(prompt)["token_ids"] + random_prompt(2, 9)
    worker.wait_idle()
    worker.clear_engine_cache()
    with measure(worker) as counts:
        actual = generate(next_turn)

    assert counts["loaded_tokens"] >= len(prompt) // 2
    assert_contains(actual, uncached_choice(worker.engine, vllm_body(next_turn, logprobs=1)))
