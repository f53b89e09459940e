"""A cache that the engine exports as file descriptors, and the node's own use of the GPU.

The oracle is the simulated engine, which compares every loaded byte with its true value.
"""

import signal

import pytest

from harness import Cluster, wait_until
from harness.cuda_emulator import CudaEmulator
from harness.gpu_deployment import GpuDeployment, WorkerSpec
from harness.kv_connector import measure, random_prompt

MIB = 1 << 20
# Each layer of a rank is a chunk of 2 MiB, with pages of 8 KiB.
MODEL = ["--kv-shape", "llama-70b", "--num-layers", 8, "--num-kv-heads", 2]
MODEL += ["--num-gpu-blocks-override", 256, "--max-model-len", 1024]
NUM_TOKENS = 512
RANK_BYTES = 16 * MIB


def start_worker(
    cluster: Cluster, emulator: CudaEmulator, *flags: object, host_mib: int = 64, **env: str
) -> GpuDeployment:
    node_flags = ["--kv-host-size", f"{host_mib}MiB"]
    spec = WorkerSpec("both", node_flags=node_flags, env=env, is_extensible=True)
    return GpuDeployment(cluster, emulator, [spec], *MODEL, *flags)


def check_restored(deployment: GpuDeployment, seed: int, is_saved: bool = False) -> None:
    [worker] = deployment.workers
    prompt = random_prompt(seed, NUM_TOKENS + 1)
    if not is_saved:
        deployment.complete(prompt)
    worker.clear_engine_cache()

    with measure(worker) as counts:
        deployment.complete(prompt)

    assert counts["loaded_tokens"] == NUM_TOKENS
    deployment.assert_no_wrong_bytes()


@pytest.mark.parametrize("layout", ["layer-major", "block-major"])
def test_each_rank_copies_its_small_pages_of_a_block_at_once(
    cluster: Cluster, emulator: CudaEmulator, layout: str
) -> None:
    deployment = start_worker(cluster, emulator, "--kv-layout", layout)
    [worker] = deployment.workers
    wait_until(lambda: deployment.counters(worker)["live_host_registrations"], "the page lock")

    check_restored(deployment, 0)

    used = deployment.counters(worker, "kv-host")
    # A save and a load on two ranks. Each batch is followed by a sample.
    num_blocks = 2 * 2 * NUM_TOKENS // 16
    assert used["batch_entries"] == num_blocks + used["large_calls"]
    assert used["h2d_bytes"] == 2 * 8 * 512 * NUM_TOKENS
    assert used["pageable_bytes"] <= 4096 * used["large_calls"]

    total = deployment.counters(worker)
    assert total["live_virtual_mapped_bytes"] == 2 * RANK_BYTES
    assert total["batch_entries_without_overlap"] == total["rejected_calls"] == 0


@pytest.mark.parametrize("version", ["12040", "12080"])
def test_older_driver_copies_page_by_page(
    cluster: Cluster, emulator: CudaEmulator, version: str
) -> None:
    check_restored(start_worker(cluster, emulator, CUDA_EMULATOR_DRIVER_VERSION=version), 0)


def test_node_follows_a_full_gpu_through_a_sleep(cluster: Cluster, emulator: CudaEmulator) -> None:
    """The node's reservation is all that the engine leaves, and its context takes all but 8 MiB."""
    context_bytes = str((1024 - 96 - 8) * MIB)
    deployment = start_worker(
        cluster, emulator, TAKE_ALL_BUT_BYTES="0", CUDA_EMULATOR_CONTEXT_BYTES=context_bytes
    )
    [worker] = deployment.workers
    check_restored(deployment, 0)
    worker.clear_engine_cache()

    # The new memory fits only if the node has released the old.
    worker.engine.child.send_signal(signal.SIGUSR1)
    wait_until(lambda: "replaced the KV cache" in worker.engine.log(), "the wake-up")

    check_restored(deployment, 0, is_saved=True)
    check_restored(deployment, 1)


def test_node_that_fails_to_map_new_memory_keeps_none_of_it(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    """The engine could not free that memory at its next sleep."""
    deployment = start_worker(cluster, emulator)
    [worker] = deployment.workers
    check_restored(deployment, 0)
    worker.clear_engine_cache()

    emulator.inject(worker.node.child.pid, "cuMemMap", after=3)
    worker.engine.child.send_signal(signal.SIGUSR1)
    wait_until(lambda: "replaced the KV cache" in worker.engine.log(), "the wake-up")

    assert deployment.counters(worker)["live_virtual_mapped_bytes"] == 0
    wait_until(lambda: "fail until the engine restarts" in worker.node.log(), "the error")
    deployment.complete(random_prompt(0, NUM_TOKENS + 1))
    deployment.assert_no_wrong_bytes()


def test_node_holds_nothing_on_the_gpus_once_the_engine_has_exited(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    deployment = start_worker(cluster, emulator)
    [worker] = deployment.workers
    wait_until(lambda: deployment.counters(worker)["live_host_registrations"], "the page lock")

    worker.engine.child.kill()

    def list_held() -> list[str]:
        counters = deployment.counters(worker)
        return [name for name, count in counters.items() if name.startswith("live_") and count]

    wait_until(lambda: not list_held(), "the node to release the GPUs")
    assert deployment.counters(worker)["rejected_calls"] == 0


def test_pinning_stops_when_gpu_memory_is_low_and_the_status_reports_it(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    # After the node's context and buffer, between 544 and 640 MiB are free. The first chunk of the
    # host cache takes 192 MiB of that.
    deployment = start_worker(
        cluster,
        emulator,
        host_mib=300,
        TAKE_ALL_BUT_BYTES=str(128 * MIB),
        CUDA_EMULATOR_PAGE_TABLE_ENTRY_BYTES=str(3 << 10),
    )
    [worker] = deployment.workers

    wait_until(lambda: "has little free memory" in deployment.gateway.cli("status", "--all"))

    assert deployment.counters(worker)["live_host_registrations"] == 1
    check_restored(deployment, 0)


@pytest.mark.parametrize(
    ("num_kv_heads", "is_extensible"), [(2, (True, True)), (1, (True, True)), (2, (False, True))]
)
def test_remote_prefill_is_direct_and_maps_no_other_nodes_cache(
    cluster: Cluster, emulator: CudaEmulator, num_kv_heads: int, is_extensible: tuple[bool, bool]
) -> None:
    """With one KV head, a rank also writes to the other rank's cache."""
    specs = [
        WorkerSpec(role, is_extensible=each)
        for role, each in zip(("prefill", "decode"), is_extensible, strict=True)
    ]
    deployment = GpuDeployment(cluster, emulator, specs, *MODEL, "--num-kv-heads", num_kv_heads)
    deployment.wait_for_paths()

    deployment.complete(random_prompt(0, NUM_TOKENS + 1))

    deployment.assert_no_wrong_bytes()
    assert deployment.loaded_tokens() == NUM_TOKENS
    assert deployment.transferred_bytes("direct-ipc") == num_kv_heads * 8 * 512 * NUM_TOKENS
    received = deployment.counters(deployment.decode[0])
    assert received["live_virtual_mapped_bytes"] == 2 * RANK_BYTES
    assert received["d2d_bytes_without_peer_access"] == received["rejected_calls"] == 0
