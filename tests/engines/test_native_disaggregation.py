"""Disaggregation between two vLLM servers through their own NixlConnector."""

import json
import random
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from harness import Cluster, ForkedVllm, Node, Vllm, free_port, wait_until

pytestmark = pytest.mark.vllm

LEASE_SECS = 30
PROMPT_TOKENS = 264
# In the output for these prompts, every token leads by a logit of 1 or more. Other seeds come as
# close as 0.001, where rounding could change the output.
WIDE_MARGIN_SEEDS = [2, 3, 4, 6, 7, 9, 10, 11, 13, 14, 17, 18, 21, 24, 26, 28, 29, 30, 33, 35]
TOKENS_BY_SOURCE = "vllm:prompt_tokens_by_source_total"
PREFILLS = "starling_worker_remote_kv_requests_total"
RECOMPUTES = "starling_engine_native_recomputes_total"
NIXL_CONFIG = {
    "kv_connector": "NixlConnector",
    "kv_role": "kv_both",
    "kv_buffer_device": "cuda" if Vllm.custom_python else "cpu",
    "kv_load_failure_policy": "recompute",
    "kv_connector_extra_config": {"kv_lease_duration": LEASE_SECS},
}


@dataclass
class Deployment:
    prefill: Vllm
    decode: Vllm
    gateway: Node
    prefill_node: Node

    def reference(self, prompt: list[int]) -> str:
        """Returns a single server's output. The salt excludes transferred blocks."""
        return self.decode.complete(prompt, cache_salt="reference").text


def make_prompt(seed: int) -> list[int]:
    """Repeats a random phrase, so that the continuation depends on the earlier blocks."""
    phrase = random.Random(seed).sample(range(1000, 20000), 100)
    return (phrase * 3)[:PROMPT_TOKENS]


@pytest.fixture(scope="module")
def servers(request: pytest.FixtureRequest) -> Iterator[tuple[Vllm, Vllm]]:
    """The parameter is the number of KV blocks of the prefill server."""

    def start(*flags: object) -> Vllm:
        env = {
            "UCX_TLS": "all" if Vllm.custom_python else "tcp,sm,self",
            "UCX_NET_DEVICES": "lo",
            "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1",
            "VLLM_NIXL_SIDE_CHANNEL_PORT": str(free_port()),
        }
        flags += ("--max-model-len", 320, "--kv-transfer-config", json.dumps(NIXL_CONFIG))
        return cluster.start(ForkedVllm, *flags, env=env, wait=False)

    with Cluster() as cluster:
        # By default there is room for one prompt, so the next one overwrites released blocks.
        pair = start("--num-gpu-blocks-override", getattr(request, "param", 12)), start()
        cluster.wait_ready()
        yield pair


@pytest.fixture
def deployment(cluster: Cluster, servers: tuple[Vllm, Vllm]) -> Iterator[Deployment]:
    prefill, decode = servers
    flags = ("--native-disaggregation", "nixl", "--native-lease-secs", LEASE_SECS)
    gateway = cluster.up(*decode.node_flags, *flags, "--worker-role", "decode")
    prefill_node = cluster.join(gateway, *prefill.node_flags, *flags, "--worker-role", "prefill")
    seeds = iter(range(1000, 2000))

    def is_paired() -> bool:
        gateway.complete(make_prompt(next(seeds)), max_tokens=1)
        return gateway.metric(PREFILLS, outcome="complete") > 0

    wait_until(is_paired, "the first remote prefill")
    yield Deployment(prefill, decode, gateway, prefill_node)
    assert decode.is_ready()


# The router's view of KV usage is up to a second old, and it bypasses a server that looks full.
@pytest.mark.parametrize("servers", [32], indirect=True)
def test_output_is_unchanged_and_decode_server_skips_the_prefill(
    deployment: Deployment, pytestconfig: pytest.Config
) -> None:
    seeds = WIDE_MARGIN_SEEDS if pytestconfig.getoption("--full") else WIDE_MARGIN_SEEDS[:4]
    decode = deployment.decode
    loaded = decode.metric(TOKENS_BY_SOURCE, source="external_kv_transfer")
    computed = decode.metric(TOKENS_BY_SOURCE, source="local_compute")
    prompts = [make_prompt(seed) for seed in seeds]
    outputs = [deployment.gateway.complete(prompt).text for prompt in prompts]
    loaded = decode.metric(TOKENS_BY_SOURCE, source="external_kv_transfer") - loaded
    computed = decode.metric(TOKENS_BY_SOURCE, source="local_compute") - computed
    print(f"the decode server loaded {loaded:.0f} prompt tokens and computed {computed:.0f}")
    assert loaded >= len(prompts) * (PROMPT_TOKENS - 1)
    assert computed <= len(prompts)
    assert outputs == [deployment.reference(prompt) for prompt in prompts]


@pytest.mark.full
def test_lease_that_expires_inside_the_decode_server_is_not_used(deployment: Deployment) -> None:
    prefill, decode, gateway = deployment.prefill, deployment.decode, deployment.gateway
    prompt = make_prompt(100)
    expected = deployment.reference(prompt)
    num_tickets = gateway.metric(PREFILLS, outcome="complete")
    with ThreadPoolExecutor() as executor:
        # Only the API server keeps running: health checks pass, but no heartbeat renews the lease.
        decode.freeze()
        decode.child.send_signal(signal.SIGCONT)
        try:
            response = executor.submit(gateway.complete, prompt)
            wait_until(lambda: gateway.metric(PREFILLS, outcome="complete") > num_tickets)
            # This request can run only after the lease has expired.
            prefill.complete(make_prompt(101))
            wait_until(lambda: prefill.metric("vllm:nixl_num_kv_expired_reqs_total"), "the expiry")
        finally:
            decode.resume()
        assert response.result().text == expected
    assert gateway.metric(RECOMPUTES, reason="expired_in_engine") == 1
    repeated = gateway.complete(prompt)
    assert repeated.text == expected
    assert repeated.cached_tokens > 0


@pytest.mark.parametrize("servers", [32], indirect=True)
def test_dead_prefill_server_falls_back_to_local_prefill(deployment: Deployment) -> None:
    """Runs last of the tests that share its servers, because it kills one."""
    prompt = make_prompt(200)
    expected = deployment.reference(prompt)
    deployment.prefill.freeze()
    stream = deployment.gateway.stream(prompt)
    wait_until(
        lambda: deployment.prefill_node.metric("starling_worker_sequences_running"),
        "the prefill to start",
    )
    deployment.prefill.kill()
    assert stream.finish().text == expected
    assert deployment.gateway.metric(PREFILLS, outcome="failed") == 1
