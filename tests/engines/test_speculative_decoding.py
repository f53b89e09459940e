"""A prefix that the KV connector restores for an engine with speculative decoding."""

import json
import uuid
from typing import Any

import pytest

from harness import Cluster
from harness.kv_connector import logprobs, measure, random_prompt
from harness.paths import installed
from harness.tiny_models import TinyLlama
from test_vllm_matrix import start_worker

pytestmark = pytest.mark.vllm

# vLLM refuses `logit_bias` with speculative decoding, so the tokens are not forced.
PARAMS = {
    "temperature": 0,
    "logprobs": 2,
    "ignore_eos": True,
    "return_token_ids": True,
    "stream": True,
}


@pytest.mark.parametrize("method", ["ngram", "draft_model"])
def test_restored_prompt_and_output_equal_a_cold_run(
    cluster: Cluster, release: str, method: str
) -> None:
    kind = TinyLlama.on_release(release)
    config: dict[str, Any] = {"method": method, "num_speculative_tokens": 3}
    config |= (
        {"prompt_lookup_min": 1, "prompt_lookup_max": 2}
        if method == "ngram"
        else {"model": kind.checkpoint()}
    )

    # Only SGLang's environment has Triton.
    (cluster.dir / "triton").symlink_to(installed("sglang", "lib/python3.11/site-packages/triton"))
    env = {
        "PYTHONPATH": f"{kind.base_env()['PYTHONPATH']}:{cluster.dir}",
        "TRITON_INTERPRET": "1",
        # vLLM then accepts a Triton that finds no GPU.
        "CUDA_VISIBLE_DEVICES": "",
    }
    worker = start_worker(cluster, kind, "--speculative-config", json.dumps(config), env=env)
    assert worker.node.metric("starling_kv_connector_up") == 1

    # The output crosses a block boundary, so steps with draft tokens fill a block that is saved.
    prompt = random_prompt(0, 30) * 3
    first = worker.node.complete(prompt, max_tokens=12, **PARAMS)
    assert worker.engine.metric("vllm:spec_decode_num_draft_tokens_total") > 0
    prompt += [token for choice in first.choices for token in choice["token_ids"]]

    def count_accepted() -> float:
        worker.wait_idle()
        return worker.engine.metric("vllm:spec_decode_num_accepted_tokens_total")

    worker.clear_engine_cache()
    at_start = count_accepted()
    with measure(worker) as counts:
        restored = worker.node.complete(prompt, max_tokens=8, **PARAMS)
    after_restore = count_accepted()
    cold = worker.engine.complete(prompt, max_tokens=8, cache_salt=uuid.uuid4().hex, **PARAMS)

    assert counts["loaded_tokens"] == 3 * kind.block_size, counts
    assert logprobs(restored) == pytest.approx(logprobs(cold), abs=kind.logprob_tolerance)
    # Wrong pages of a draft model would change no output, but have its drafts rejected.
    assert after_restore - at_start == count_accepted() - after_restore
    assert after_restore > at_start or method == "ngram"
