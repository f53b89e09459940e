"""Every KV feature, for each kind of KV cache, on the official wheel of a vLLM release.

The oracle is a cold run of the same prompt, sent straight to an engine. vLLM's own counters show
that the prefill was skipped. `-s` prints the largest errors.
"""

import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from harness import Client, Cluster, Completion, wait_until
from harness.cluster import Env
from harness.kv_connector import (
    FORCED_OUTPUT,
    Deployment,
    Worker,
    connector_flags,
    logprobs,
    measure,
    random_prompt,
)
from harness.selection import full_only
from harness.tiny_models import (
    TinyCompressed,
    TinyDeepSeekV3,
    TinyGemma4,
    TinyGptOss,
    TinyIndexed,
    TinyLlama,
    TinyLlama4,
    TinyNemotronH,
    TinyNemotronHOneGroup,
    TinyQwen35,
    TinyVllm,
)
from harness.traffic import Traffic

pytestmark = pytest.mark.vllm

# By default, one model each for sliding windows, recurrent state, MLA and opaque pages.
MODELS = [TinyGptOss, TinyNemotronH, TinyDeepSeekV3, TinyCompressed]
MODELS += map(full_only, [TinyLlama, TinyGemma4, TinyQwen35, TinyIndexed])
# A block boundary in every model. It is five windows long, and takes two steps to prefill.
PREFIX_TOKENS = 640
NODE_ENV = {"STARLING_KV_HOST_SIZE": "128MiB"}

Prompts = list[list[int]]


def start_worker(
    cluster: Cluster, kind: type[TinyVllm], *flags: str, env: Env = None, **connector: str
) -> Worker:
    socket = cluster.dir / "kv.sock"
    env = {"VLLM_SERVER_DEV_MODE": "1", **(env or {})}
    engine = cluster.start(kind, *connector_flags(socket, **connector), *flags, env=env)
    node = cluster.up(*engine.node_flags, "--kv-connector-socket", socket, env=NODE_ENV)
    return Worker(engine, node)


def complete_all(client: Client, prompts: Prompts, **params: Any) -> list[Completion]:
    with ThreadPoolExecutor(len(prompts)) as pool:
        return list(pool.map(lambda p: client.complete(p, **FORCED_OUTPUT, **params), prompts))


def cold_run(worker: Worker, prompts: Prompts, **params: Any) -> list[Completion]:
    """A direct request bypasses the connector, and a new salt bypasses the prefix cache."""

    def complete(prompt: list[int]) -> Completion:
        salt = uuid.uuid4().hex
        return worker.engine.complete(prompt, cache_salt=salt, **FORCED_OUTPUT, **params)

    with ThreadPoolExecutor(len(prompts)) as pool:
        return list(pool.map(complete, prompts))


def largest_error(actual: list[Completion], expected: list[Completion]) -> float:
    errors = []
    for completion, cold in zip(actual, expected, strict=True):
        pairs = zip(logprobs(completion), logprobs(cold), strict=True)
        errors += [abs(value - cold_value) for value, cold_value in pairs]
    # `max` would skip a NaN.
    assert all(error >= 0 for error in errors)
    return max(errors)


def assert_same_logprobs(
    feature: str, worker: Worker, actual: list[Completion], expected: list[Completion]
) -> None:
    engine = worker.engine
    assert isinstance(engine, TinyVllm)
    error = largest_error(actual, expected)
    print(f"\n{engine.release} {type(engine).__name__} {feature}: largest error {error:.1e}")
    assert error <= engine.logprob_tolerance, feature


def shared_prefix_prompts(prefix_tokens: int, lengths: list[int]) -> Prompts:
    """Returns prompts that no cache has seen."""
    prefix = random_prompt(uuid.uuid4().int, prefix_tokens)
    suffixes = (random_prompt(*pair) for pair in enumerate(n - prefix_tokens for n in lengths))
    return [prefix + suffix for suffix in suffixes]


def check_disaggregation(deployment: Deployment, prefill: Worker, label: str) -> None:
    [decode] = (worker for worker in deployment.workers if worker is not prefill)
    # The prefill stops one token early: before, at and after a block boundary, and far from one.
    lengths = [PREFIX_TOKENS + extra for extra in (0, 1, 2, 75)]

    # Each request starts while the earlier ones decode. The prefill worker is then idle, so the
    # router always uses it.
    prompts = shared_prefix_prompts(PREFIX_TOKENS // 2, lengths)
    with measure(decode) as counts:
        streams = []
        for prompt in prompts:
            streams.append(deployment.gateway.stream(prompt, max_tokens=24, **FORCED_OUTPUT))
            next(streams[-1])
        actual = [stream.finish() for stream in streams]
    # A model with a ring buffer resumes only at a block boundary.
    unit = TinyCompressed.block_size if isinstance(decode.engine, TinyCompressed) else 1
    assert counts["computed_tokens"] == sum((length - 1) % unit + 1 for length in lengths), counts
    assert counts["remote_prefills"] == len(prompts), counts
    assert counts["direct_bytes"] == counts["received_bytes"] > 0, counts
    expected = cold_run(decode, prompts, max_tokens=24)

    # Of a burst, the router may leave some requests to the decode worker.
    prompts = shared_prefix_prompts(PREFIX_TOKENS // 2, lengths)
    with measure(decode) as counts:
        actual += complete_all(deployment.gateway, prompts)
    assert counts["remote_prefills"] > 0, counts
    expected += cold_run(decode, prompts)

    assert_same_logprobs(label, decode, actual, expected)
    prefill.wait_idle()


@pytest.fixture(scope="class")
def deployment(release: str, model: type[TinyVllm]) -> Iterator[Deployment]:
    with Cluster() as cluster:
        # The tests count computed tokens, which would include those of the router's probes.
        env = NODE_ENV | {"STARLING_MECHANISMS": "ejection=off,exploration=off"}
        yield Deployment(cluster, model.on_release(release), disk=True, node_env=env)


@pytest.mark.parametrize("model", MODELS, scope="class")
class TestFeatures:
    def test_host_restore_peer_pull_and_disk_restore(
        self, deployment: Deployment, model: type[TinyVllm]
    ) -> None:
        deployment.restart_nodes()
        origin, peer = deployment.workers
        # Until a worker has timed 50 steps, the router assumes a GPU, which would recompute faster.
        warmup = random_prompt(1_000, PREFIX_TOKENS)
        deployment.gateway.complete(warmup, origin.node.pin, max_tokens=100, ignore_eos=True)

        traffic = Traffic(deployment.gateway, origin, PREFIX_TOKENS)
        kinds = [traffic.pair, traffic.choices, traffic.prompt_list, traffic.cancellation]
        prefixes = [send()[:PREFIX_TOKENS] for send in kinds]

        prompts = [prefix + random_prompt(n, n) for prefix in prefixes for n in (1, 9)]
        expected = cold_run(peer, prompts)
        num_blocks = len(prefixes) * PREFIX_TOKENS // model.block_size

        def restore(feature: str, worker: Worker) -> Counter[str]:
            worker.clear_engine_cache()
            with measure(worker) as counts:
                actual = complete_all(deployment.gateway, prompts, headers=worker.node.pin)

            assert_same_logprobs(feature, worker, actual, expected)
            num_new_tokens = sum(len(prompt) - PREFIX_TOKENS for prompt in prompts)
            assert counts["computed_tokens"] == num_new_tokens, (feature, counts)
            assert counts["loaded_tokens"] >= len(prefixes) * PREFIX_TOKENS, (feature, counts)
            # vLLM also counts the tokens of a load that fails.
            assert counts["host_blocks"] >= num_blocks, (feature, counts)
            return counts

        counts = restore("host restore", origin)
        assert counts["received_bytes"] == counts["disk_blocks"] == 0
        assert restore("peer pull", peer)["received_bytes"] >= num_blocks * peer.block_bytes

        for worker in deployment.workers:
            assert worker.node.terminate() == 0
        origin.node.restart()
        deployment.wait_ready(origin)
        assert restore("disk restore", origin)["disk_blocks"] >= num_blocks

    def test_disaggregation(self, deployment: Deployment) -> None:
        deployment.switch_roles(("prefill", "decode"))
        check_disaggregation(deployment, deployment.workers[0], "disaggregation")

    def test_drain(self, deployment: Deployment, model: type[TinyVllm]) -> None:
        deployment.restart_nodes()
        target = deployment.workers[1]
        # Two streams cross a block boundary while they decode, so their checkpoint is from then.
        lengths = [PREFIX_TOKENS + extra for extra in (-5, -1, 0, 20)]
        prompts = shared_prefix_prompts(PREFIX_TOKENS // 2, lengths)
        expected = cold_run(target, prompts, max_tokens=200)

        actual = deployment.drain(prompts, 8, max_tokens=200, **FORCED_OUTPUT)

        assert_same_logprobs("drain", target, actual, expected)
        assert deployment.drained_tokens("local_compute") <= len(prompts) * model.hit_alignment()
        num_loaded = deployment.drained_tokens("external_kv_transfer")
        assert num_loaded >= len(prompts) * PREFIX_TOKENS // 2


@pytest.mark.parametrize("model", [TinyGptOss, TinyNemotronH, full_only(TinyLlama)])
def test_device_and_host_add_up_and_a_pull_survives_the_loss_of_its_source(
    cluster: Cluster, release: str, model: type[TinyVllm]
) -> None:
    num_blocks = PREFIX_TOKENS // model.block_size
    flags = ["--max-model-len", 1024, "--num-gpu-blocks-override", 12 * num_blocks]
    deployment = Deployment(cluster, model.on_release(release), *flags, node_env=NODE_ENV)
    origin, peer = deployment.workers
    # Either tier alone is too small, and LRU would miss on every turn.
    deployment.restart_nodes(kv_host_size=str(14 * num_blocks * origin.block_bytes))
    sessions = [random_prompt(seed, PREFIX_TOKENS + 1) for seed in range(15)]

    def run_turns(worker: Worker, prompts: Prompts) -> list[Completion]:
        client = deployment.gateway
        return [client.complete(each, worker.node.pin, **FORCED_OUTPUT) for each in prompts]

    expected = run_turns(origin, sessions)
    with measure(origin) as counts:
        assert_same_logprobs("write-back", origin, run_turns(origin, sessions), expected)
    assert counts["host_blocks"] == len(sessions) * num_blocks, counts

    # Host memory is full, so only the device has these.
    moved, lost = ([random_prompt(seed, PREFIX_TOKENS + 1)] for seed in (100, 101))
    expected = run_turns(origin, moved + lost)
    with measure(peer) as counts:
        assert_same_logprobs("flush", peer, run_turns(peer, moved), expected[:1])
    assert counts["host_blocks"] == num_blocks, counts

    origin.wait_idle()
    origin.engine.freeze()
    with ThreadPoolExecutor(1) as pool:
        actual = pool.submit(run_turns, peer, lost)
        wait_until(lambda: origin.node.metric("starling_transfer_leases_open"), "the pull")
        origin.node.child.kill()
    origin.engine.resume()
    assert_same_logprobs("lost source", peer, actual.result(), expected[1:])


@pytest.mark.parametrize(
    "model", [TinyNemotronH, *map(full_only, [TinyGptOss, TinyGemma4, TinyQwen35])]
)
def test_one_wrong_window_block_or_state_exceeds_the_tolerance(
    cluster: Cluster, release: str, model: type[TinyVllm]
) -> None:
    kind = model.on_release(release)
    worker = start_worker(cluster, kind, kv_connector_module_path="faulty_connector")

    errors = []
    for seed in range(4):
        prompts = [random_prompt(seed, PREFIX_TOKENS + 9)]
        expected = complete_all(worker.node, prompts)
        worker.clear_engine_cache()
        errors.append(largest_error(complete_all(worker.node, prompts), expected))

    # The fault spares the first sequence.
    print(f"\n{release} {model.__name__} planted fault: errors {errors}")
    assert errors[0] <= model.logprob_tolerance < min(errors[1:]) / 2


@pytest.mark.parametrize(
    ("model", "num_ranks"),
    [
        full_only(TinyLlama, 2),
        full_only(TinyLlama, 4),
        full_only(TinyQwen35, 2),
        (TinyNemotronH, 2),
        full_only(TinyNemotronHOneGroup, 2),
        full_only(TinyDeepSeekV3, 2),
    ],
)
def test_prefill_and_decode_differ_in_tensor_parallel_size(
    cluster: Cluster, release: str, model: type[TinyVllm], num_ranks: int
) -> None:
    """Llama has two KV heads, so each is on two of four ranks. MLA's cache is on every rank."""
    flags = [["--tensor-parallel-size", num_ranks], []]
    kind = model.on_release(release)
    deployment = Deployment(cluster, kind, flags_by_worker=flags, node_env=NODE_ENV)
    parallel, single = deployment.workers

    deployment.switch_roles(("decode", "prefill"))
    check_disaggregation(deployment, single, f"TP 1 to TP {num_ranks}")
    deployment.switch_roles(("prefill", "decode"))
    check_disaggregation(deployment, parallel, f"TP {num_ranks} to TP 1")

    assert parallel.block_bytes == single.block_bytes
    if model is TinyDeepSeekV3:
        # Two layers, each with a latent vector and a rotary key in float32.
        one_copy = PREFIX_TOKENS * 2 * (512 + 64) * 4
        ratio = bytes_to_disaggregate(deployment, PREFIX_TOKENS + 1) / one_copy
        print(f"\n{release} MLA at TP {num_ranks}: {ratio:.4f} copies")
        assert 1 <= ratio < 1.01


def bytes_to_disaggregate(deployment: Deployment, num_tokens: int) -> float:
    """Returns how many bytes the first worker sends to the second for one prompt."""
    deployment.switch_roles(("prefill", "decode"))
    decode = deployment.workers[1]
    prompts = shared_prefix_prompts(0, [num_tokens])
    with measure(decode) as counts:
        actual = complete_all(deployment.gateway, prompts)

    assert counts["computed_tokens"] == 1, counts
    assert_same_logprobs(f"{num_tokens} tokens", decode, actual, cold_run(decode, prompts))
    return counts["received_bytes"]


@pytest.mark.full
def test_sliding_window_layers_move_only_their_window(release: str) -> None:
    def count_bytes(*flags: str) -> float:
        with Cluster() as cluster:
            kind = TinyGptOss.on_release(release)
            return bytes_to_disaggregate(Deployment(cluster, kind, *flags, node_env=NODE_ENV), 2000)

    hybrid = count_bytes()
    uniform = count_bytes("--disable-hybrid-kv-cache-manager")
    print(f"\n{release} gpt-oss: {hybrid:.0f} of {uniform:.0f} bytes, {hybrid / uniform:.3f}")
    assert hybrid <= 0.6 * uniform


@pytest.mark.parametrize(
    ("model", "flags", "message"),
    [
        (TinyLlama, ["--scheduling-policy", "priority"], "remove --scheduling-policy priority"),
        full_only(TinyQwen35, ["--no-enable-prefix-caching"], "pass --enable-prefix-caching"),
        full_only(TinyLlama4, [], "pass --disable-hybrid-kv-cache-manager"),
    ],
    ids=["priority", "state-without-prefix-caching", "chunked-attention"],
)
def test_unsupported_engine_serves_without_the_connector_until_the_remedy_is_applied(
    cluster: Cluster, release: str, model: type[TinyVllm], flags: list[str], message: str
) -> None:
    env = {"VLLM_ALLOW_CHUNKED_LOCAL_ATTN_WITH_HYBRID_KV_CACHE": "1"}
    worker = start_worker(cluster, model.on_release(release), *flags, env=env)
    prompts = [random_prompt(0, PREFIX_TOKENS + 9)]
    expected = complete_all(worker.node, prompts)
    assert message in worker.engine.log()
    wait_until(lambda: message in worker.node.log(), "the reason in the node's log")
    assert worker.node.metric("starling_kv_connector_up") == 0

    action, flag, *_ = message.split()
    command = worker.engine.command
    del command[len(command) - len(flags) :]
    command += [flag] if action == "pass" else []
    worker.engine.restart()
    worker.node.restart()

    complete_all(worker.node, prompts)
    worker.clear_engine_cache()
    with measure(worker) as counts:
        actual = complete_all(worker.node, prompts)
    assert counts["loaded_tokens"] == PREFIX_TOKENS
    assert_same_logprobs("host restore after the remedy", worker, actual, expected)
