"""Remote prefills whose blocks go from GPU to GPU, on the driver emulator.

The oracle is the simulated engine, which compares every loaded byte with its true value.
"""

import contextlib
import json
import re
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import Cluster, starling_binary, wait_until
from harness.cuda_emulator import INVALID_HANDLE, OUT_OF_MEMORY, CudaEmulator, Fault
from harness.gpu_deployment import TRANSFER_THREADS, GpuDeployment, WorkerSpec
from harness.kv_connector import Worker, random_prompt

PAIR = [WorkerSpec("prefill"), WorkerSpec("decode")]
# 8 KiB per token.
SMALL_MODEL = ["--kv-shape", "llama-70b", "--num-layers", 2]
PROBE_BYTES = 8 << 20
H100_PREFILL_SECONDS_PER_TOKEN = 0.55 / 8192

# The number of ranks, and the bytes of a token on all of them.
MODELS = {"llama-70b": (4, 80 * 8 * 512), "deepseek-v3": (8, 8 * 61 * 1152)}


@pytest.mark.parametrize("num_tokens", [512, pytest.param(8192, marks=pytest.mark.full_size)])
@pytest.mark.parametrize(
    ("model", "layout"),
    [
        ("llama-70b", "layer-major"),
        pytest.param("llama-70b", "block-major", marks=pytest.mark.full_size),
        pytest.param("deepseek-v3", "layer-major", marks=pytest.mark.full_size),
        ("deepseek-v3", "block-major"),
    ],
)
def test_large_model_needs_few_driver_calls_and_no_host_memory(
    cluster: Cluster, emulator: CudaEmulator, model: str, layout: str, num_tokens: int
) -> None:
    num_ranks, token_bytes = MODELS[model]
    specs = [
        WorkerSpec(role, num_ranks, node_flags=["--kv-host-size", "256MiB"])
        for role in ("prefill", "decode")
    ]
    flags = ["--kv-shape", model, "--kv-layout", layout, "--max-model-len", num_tokens + 64]
    # The router disaggregates only if the emulator's copies take less time than the prefill.
    flags += ["--prefill-seconds-per-token", 0.006 if num_tokens == 512 else 0.002]
    flags += ["--max-num-batched-tokens", num_tokens // 4]
    deployment = GpuDeployment(cluster, emulator, specs, *flags)
    deployment.wait_for_paths()
    before = [deployment.counters(worker, TRANSFER_THREADS) for worker in deployment.workers]
    h2d_before = deployment.counters(deployment.decode[0])["h2d_bytes"]

    deployment.complete(random_prompt(0, num_tokens + 1))

    deployment.assert_no_wrong_bytes()
    assert deployment.loaded_tokens() == num_tokens
    num_replicas = num_ranks if model == "deepseek-v3" else 1
    payload = num_tokens * token_bytes
    assert deployment.transferred_bytes("direct-ipc") == payload // num_replicas

    sent, received = (
        deployment.counters(worker, TRANSFER_THREADS) - earlier
        for worker, earlier in zip(deployment.workers, before, strict=True)
    )
    for used in (sent, received):
        print({name: used[name] for name in ("calls", "batch_entries", "d2d_bytes", "d2h_bytes")})
        assert used["calls"] <= 2100 * num_tokens / 8192 + 200
        assert used["calls"] <= 2100
        # Only samples reach the CPU.
        assert 0 < used["h2d_bytes"] + used["d2h_bytes"] < payload / 500
        assert used["d2d_bytes_without_peer_access"] == 0

    assert received["d2d_bytes_into_imports"] == payload
    # Only the periodic probe of the path copies into the node's own buffer.
    assert (received["d2d_bytes"] - payload) % PROBE_BYTES == 0
    # No other thread loads blocks from the host either.
    assert deployment.counters(deployment.decode[0])["h2d_bytes"] - h2d_before < payload / 500


@contextlib.contextmanager
def hold_step(worker: Worker, position: int) -> Iterator[None]:
    """Keeps the engine from computing the chunk that starts at `position`."""
    worker.engine.request("/hold_step", {"position": position}).read()
    try:
        yield
    finally:
        worker.engine.request("/hold_step", {"position": None}).read()


def test_chunks_arrive_while_the_next_is_computed(cluster: Cluster, emulator: CudaEmulator) -> None:
    flags = [*SMALL_MODEL, "--max-num-batched-tokens", 256, "--prefill-seconds-per-token", 0.005]
    deployment = GpuDeployment(cluster, emulator, PAIR, *flags)
    deployment.wait_for_paths()
    prefill, decode = deployment.workers
    before = deployment.counters(decode)["d2d_bytes"]

    with ThreadPoolExecutor(1) as pool:
        with hold_step(prefill, 768):
            response = pool.submit(deployment.complete, random_prompt(0, 1025))
            wait_until(lambda: deployment.simulated("held_steps_total"), "the fourth chunk")
            wait_until(lambda: deployment.counters(decode)["d2d_bytes"] - before >= 768 * 8192)
        response.result()

    deployment.assert_no_wrong_bytes()


def test_copies_wait_for_the_gpu_to_finish_a_chunk(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    flags = [*SMALL_MODEL, "--max-num-batched-tokens", 128, "--late-write-seconds", 0.3]
    deployment = GpuDeployment(cluster, emulator, PAIR, *flags)
    deployment.wait_for_paths()

    deployment.complete(random_prompt(0, 513))

    deployment.assert_no_wrong_bytes()
    assert deployment.transferred_bytes("direct-ipc") == 512 * 8192


def test_load_waits_for_the_last_chunk_of_an_aborted_request(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    # The pool is so small that the load gets the aborted request's blocks.
    flags = ["--num-gpu-blocks-override", 40, "--late-write-seconds", 1.5]
    flags += ["--max-num-batched-tokens", 1024]
    specs = [WorkerSpec("prefill"), WorkerSpec("decode", engine_flags=flags)]
    deployment = GpuDeployment(cluster, emulator, specs)
    deployment.wait_for_paths()
    decode = deployment.decode[0]
    engine = decode.engine

    body = {"prompt": random_prompt(0, 1100), "max_tokens": 1}
    with hold_step(decode, 0), contextlib.closing(engine.send("/v1/completions", body)):
        wait_until(lambda: deployment.simulated("held_steps_total"), "the first chunk")
    wait_until(lambda: engine.metric("vllm:kv_cache_usage_perc") == 0)
    deployment.complete(random_prompt(1, 513))

    deployment.assert_no_wrong_bytes()
    assert deployment.loaded_tokens() == 512
    assert deployment.simulated("failed_loads_total") == 0


@pytest.mark.parametrize(("prefill_ranks", "decode_ranks"), [(4, 2), (1, 4), (2, 8)])
def test_ranks_and_layouts_may_differ(
    cluster: Cluster, emulator: CudaEmulator, prefill_ranks: int, decode_ranks: int
) -> None:
    specs = [
        WorkerSpec("prefill", prefill_ranks, ["--kv-layout", "block-major"]),
        WorkerSpec("decode", decode_ranks),
    ]
    deployment = GpuDeployment(cluster, emulator, specs, *SMALL_MODEL, "--num-kv-heads", 4)
    deployment.wait_for_paths()

    deployment.complete(random_prompt(0, 700))

    deployment.assert_no_wrong_bytes()
    assert deployment.loaded_tokens() == 699
    assert deployment.transferred_bytes("direct-ipc") > 0


def test_router_prefills_locally_over_a_slow_link(cluster: Cluster, emulator: CudaEmulator) -> None:
    """With a fast link, the machine's load can tip the choice, so a unit test covers that."""
    # One of the 70B model's 80 layers, over a link of 1 GB/s that is slower by the same factor.
    env = emulator.env(gpus=8, d2d_bytes_per_second=int(1e9 / 80 / 4))
    specs = [WorkerSpec(role, 4, node_env=env) for role in ("prefill", "decode")]
    flags = ["--kv-shape", "llama-70b", "--num-layers", 1, "--max-model-len", 8256]
    flags += ["--head-bytes", 512, "--max-num-batched-tokens", 8192]
    flags += ["--prefill-seconds-per-token", H100_PREFILL_SECONDS_PER_TOKEN]
    deployment = GpuDeployment(cluster, emulator, specs, *flags)
    deployment.wait_until_open()
    # Until the path is reported, the router assumes 1 GB/s, which is fast for so small a model.
    deployment.wait_for_router(None, 8192)

    for seed in range(12):
        deployment.complete(random_prompt(seed, 8192))

    deployment.assert_no_wrong_bytes()
    assert deployment.num_loads() == 0


@pytest.mark.parametrize(
    ("fault", "remedy"),
    [
        (Fault("cuIpcOpenMemHandle_v2", INVALID_HANDLE, after=2), "IPC and PID namespaces"),
        (Fault("corrupt_d2d"), "Xid"),
        (Fault("drop_d2d"), "Xid"),
        (Fault("cuMemAlloc_v2", OUT_OF_MEMORY), "--gpu-memory-utilization"),
    ],
    ids=lambda value: getattr(value, "target", ""),
)
def test_path_that_fails_its_test_is_reported_once_and_blocks_are_staged(
    cluster: Cluster, emulator: CudaEmulator, fault: Fault, remedy: str
) -> None:
    specs = [WorkerSpec("prefill"), WorkerSpec("decode", node_env=emulator.env(faults=[fault]))]
    deployment = GpuDeployment(cluster, emulator, specs, *SMALL_MODEL)
    decode = deployment.decode[0]

    def warnings() -> list[str]:
        return re.findall("WARN.*(?:direct KV|transfers no KV blocks).*", decode.node.log())

    wait_until(warnings, "a warning")
    deployment.wait_for_router("staged")
    for seed in range(3):
        deployment.complete(random_prompt(seed, 513))

    deployment.assert_no_wrong_bytes()
    assert deployment.loaded_tokens() == 3 * 512
    assert deployment.transferred_bytes("direct-ipc") == 0
    assert decode.node.metric("starling_transfer_bytes_per_second", transport="shm") > 1e6
    assert all(remedy in line for line in warnings())
    # A failed allocation is reported for each GPU.
    assert len(warnings()) == (2 if fault.target == "cuMemAlloc_v2" else 1)


def test_copy_that_moved_nothing_is_not_loaded(cluster: Cluster, emulator: CudaEmulator) -> None:
    deployment = GpuDeployment(cluster, emulator, PAIR, *SMALL_MODEL)
    deployment.wait_for_paths()
    decode = deployment.decode[0]
    emulator.inject(decode.node.child.pid, "drop_d2d", times=1)

    deployment.complete(random_prompt(0, 513))

    deployment.assert_no_wrong_bytes()
    assert deployment.transferred_bytes("direct-ipc") == 0
    assert decode.node.metric("starling_transfer_path_failures_total") == 1

    # The path passes its next test.
    wait_until(lambda: decode.node.log().count("opened direct KV path") == 2)
    deployment.wait_for_router("direct-ipc")
    deployment.complete(random_prompt(1, 513))
    assert deployment.transferred_bytes("direct-ipc") == 512 * 8192


def test_host_cache_that_cannot_be_pinned_holds_up_no_transfer(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    refused = emulator.env(host_register_limit=1)
    specs = [WorkerSpec(role, node_env=refused) for role in ("prefill", "decode")]
    deployment = GpuDeployment(cluster, emulator, specs, *SMALL_MODEL)
    deployment.wait_for_paths()

    deployment.complete(random_prompt(0, 513))

    deployment.assert_no_wrong_bytes()
    assert deployment.transferred_bytes("direct-ipc") == 512 * 8192


def test_why_names_the_path(cluster: Cluster, emulator: CudaEmulator) -> None:
    deployment = GpuDeployment(cluster, emulator, PAIR, *SMALL_MODEL)
    deployment.wait_for_paths()

    completion = deployment.complete(random_prompt(0, 513))

    assert "direct-ipc" in deployment.gateway.cli("requests", completion.headers["x-request-id"])


def check_gpus(env: dict[str, str], *flags: object) -> subprocess.CompletedProcess[str]:
    command = [starling_binary(), "check-gpus", *map(str, flags)]
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=120)


def test_check_gpus_reports_every_pair(emulator: CudaEmulator) -> None:
    result = check_gpus(emulator.env(gpus=2), "--json")

    assert result.returncode == 0, result.stderr
    pairs = json.loads(result.stdout)["pairs"]
    assert [(pair["source"][-1], pair["target"][-1]) for pair in pairs] == [
        (source, target) for source in "01" for target in "01"
    ]
    assert all(pair["path"] == "direct-ipc" and pair["bytes_per_second"] > 0 for pair in pairs)


@pytest.mark.parametrize("fault", [Fault("corrupt_d2d"), Fault("drop_d2d", after=1)], ids=str)
def test_check_gpus_fails_on_wrong_bytes(emulator: CudaEmulator, fault: Fault) -> None:
    result = check_gpus(emulator.env(gpus=1, faults=[fault]))

    assert result.returncode == 1
    assert "WRONG BYTES" in result.stdout


def test_check_gpus_reports_a_host_round_trip_for_every_gpu(emulator: CudaEmulator) -> None:
    result = check_gpus(emulator.env(gpus=2), "--json")

    assert result.returncode == 0, result.stderr
    rows = json.loads(result.stdout)["host"]
    assert [row["device"][-1] for row in rows] == ["0", "1"]
    for row in rows:
        assert row["error"] is None
        assert row["save_bytes_per_second"] > 0
        assert row["load_bytes_per_second"] > 0


@pytest.mark.parametrize("fault", ["drop_h2d", "drop_d2h"])
def test_check_gpus_fails_on_dropped_host_copies(emulator: CudaEmulator, fault: str) -> None:
    result = check_gpus(emulator.env(gpus=1, faults=[Fault(fault)]), "--json")

    assert result.returncode == 1
    [row] = json.loads(result.stdout)["host"]
    assert row["error"]


def test_check_gpus_without_a_gpu_names_the_alternative(emulator: CudaEmulator) -> None:
    env = emulator.env(gpus=0)

    assert "--cpu" in check_gpus(env).stderr
    assert check_gpus(env, "--cpu").returncode == 0
