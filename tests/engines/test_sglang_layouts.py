"""SGLang's KV connector with several ranks, MLA, images and an unsupported model."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import ClassVar

import pytest

from harness import Cluster, wait_until
from harness.hit_prediction import predicted_blocks
from harness.kv_connector import random_prompt
from harness.sglang_connector import OUTPUT, PAGE_SIZE, Deployment, read_output
from harness.tiny_models import SLIDING_WINDOW, TinyDeepSeekV3, TinyLlama, TinyVllm
from test_media_sglang import RECEIPT, VisionSglang, chat_body

pytestmark = pytest.mark.sglang


class YarnDeepSeekV3(TinyDeepSeekV3):
    """On a CPU, SGLang runs this model only with YaRN."""

    config: ClassVar = TinyDeepSeekV3.config | {
        "moe_layer_freq": 1,
        "rope_scaling": {"type": "yarn", "factor": 2.0, "original_max_position_embeddings": 2048},
    }


class TinyGemma3(TinyVllm):
    config: ClassVar = {"model_type": "gemma3_text", **SLIDING_WINDOW}


@pytest.mark.parametrize("model", [TinyLlama, pytest.param(YarnDeepSeekV3, marks=pytest.mark.full)])
def test_two_ranks_restore_concurrent_turns(cluster: Cluster, model: type[TinyVllm]) -> None:
    deployment = Deployment(cluster, ["--model-path", model.checkpoint(), "--tp-size", 2])
    [worker] = deployment.workers
    assert deployment.connector_status(worker) == "plain-saves"

    def converse(seed: int) -> list[int]:
        prompt = random_prompt(seed, 90)
        return prompt + read_output(deployment.complete(worker, prompt, max_tokens=10))[0]

    with ThreadPoolExecutor(6) as pool:
        prompts = list(pool.map(converse, range(6)))
        worker.clear_engine_cache()
        completions = list(pool.map(lambda prompt: deployment.complete(worker, prompt), prompts))

    for prompt, completion in zip(prompts, completions, strict=True):
        assert worker.equals_cold_run(prompt, completion)
        assert completion.cached_tokens == 96

    # Only the first rank sees the timeout, but both must recompute.
    worker.clear_engine_cache()
    deployment.fault_file.write_text("lose")
    assert worker.equals_cold_run(prompts[0], deployment.complete(worker, prompts[0]))


@pytest.mark.full
def test_pages_of_an_image_are_restored_only_for_that_image(cluster: Cluster) -> None:
    deployment = Deployment(cluster, [], kind=VisionSglang)
    [worker] = deployment.workers

    def count_restored_pages(image_seed: int) -> int:
        worker.clear_engine_cache()
        body = chat_body("cat", image_seed)
        completion = deployment.gateway.chat("", **body)
        assert completion.text == worker.engine.chat("", **body, cache_salt=uuid.uuid4().hex).text
        return completion.cached_tokens // PAGE_SIZE

    cold, other_image, same_image = map(count_restored_pages, [1, 2, 1])
    assert 0 == cold < other_image < same_image

    # Routers still recognize the images in the engine's own cache.
    repeated = deployment.gateway.chat("", RECEIPT, **chat_body("cat", 1))
    assert predicted_blocks(repeated) == (same_image, 0)


@pytest.mark.full
def test_sliding_window_model_is_served_without_the_connector(cluster: Cluster) -> None:
    deployment = Deployment(cluster, ["--model-path", TinyGemma3.checkpoint()])
    [worker] = deployment.workers
    assert "sliding-window" in deployment.connector_status(worker)

    prompt = random_prompt(0, 100)
    assert worker.equals_cold_run(prompt, deployment.complete(worker, prompt))


@pytest.mark.full
def test_each_data_parallel_rank_restores_its_pages(cluster: Cluster) -> None:
    deployment = Deployment(cluster, ["--model-path", TinyLlama.checkpoint(), "--dp-size", 2])
    [worker] = deployment.workers
    wait_until(lambda: worker.node.metric("starling_kv_connector_up") == 2, "both connectors")

    for rank in range(2):
        prompt = random_prompt(rank, 100)
        pin = {"x-starling-worker": f"{worker.node.name}/{rank}"}
        for num_cached in (0, 96):
            completion = deployment.gateway.complete(prompt, pin, **OUTPUT)
            assert worker.equals_cold_run(prompt, completion)
            assert completion.cached_tokens == num_cached
            worker.clear_engine_cache()
