"""Saves to the host cache and restores from it, on the driver emulator.

The oracle is the simulated engine, which compares every loaded byte with its true value.
"""

import itertools
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import Cluster, wait_until
from harness.client import Completion
from harness.cuda_emulator import ILLEGAL_ADDRESS, UNKNOWN, CudaEmulator
from harness.gpu_deployment import NUM_GPUS, GpuDeployment, WorkerSpec
from harness.kv_connector import logprobs, measure, random_prompt
from harness.process import WAIT_TIMEOUT_S

MAX_BATCH_ENTRIES = 4096
# vLLM issue 49276 reports a crash of driver 580 with one entry more.
DRIVER_BATCH_LIMIT = 51_827

# The 70B model's number of pages, with 256 bytes in each.
SHRUNK_MODEL = ["--kv-shape", "llama-70b", "--head-bytes", 16]
TOKEN_BYTES_PER_RANK = 80 * 16
# Three batches on each rank.
NUM_TOKENS = 2048
# The host cache holds this many prompts of the shrunk model, and twice as many with MLA.
HOST_CACHE_PROMPTS = 3

LAYOUTS = {
    "full-attention": [],
    "block-major": ["--kv-layout", "block-major"],
    "mla": ["--num-kv-heads", 1],
    "mla-without-peer-access": ["--num-kv-heads", 1],
    # A sliding-window block has two tables, and fills one host block and part of another.
    "hybrid": ["--sliding-window", 1024, "--num-gpu-blocks-override", 640],
}


class OffloadingDeployment(GpuDeployment):
    """Aggregated workers, of which the first gets the faults. `settings` are the emulator's."""

    def __init__(
        self,
        cluster: Cluster,
        emulator: CudaEmulator,
        *engine_flags: object,
        num_tokens: int = NUM_TOKENS,
        num_ranks: int = 2,
        num_workers: int = 1,
        connector_timeout_s: float = WAIT_TIMEOUT_S,
        **settings: int,
    ) -> None:
        host_bytes = HOST_CACHE_PROMPTS * num_tokens * num_ranks * TOKEN_BYTES_PER_RANK
        spec = WorkerSpec(
            "both",
            num_ranks,
            node_flags=["--kv-host-size", f"{host_bytes >> 20}MiB"],
            node_env=emulator.env(gpus=NUM_GPUS, **settings),
        )
        flags = [*SHRUNK_MODEL, "--num-kv-heads", num_ranks, "--max-model-len", num_tokens + 256]
        flags += ["--max-num-batched-tokens", NUM_TOKENS, "--prefill-seconds-per-token", 0.0001]
        flags += engine_flags
        specs = [spec] * num_workers
        super().__init__(cluster, emulator, specs, *flags, connector_timeout_s=connector_timeout_s)

        self.worker = self.workers[0]
        self.pid = self.worker.node.child.pid
        self._num_tokens = num_tokens
        self._seeds = itertools.count()

    def new_prompt(self) -> list[int]:
        # The last token is always computed.
        return random_prompt(next(self._seeds), self._num_tokens + 1)

    def run(self, prompt: list[int]) -> Counter[str]:
        """Serves a prompt, waits for its save, and leaves its blocks only in the host cache.

        Returns the counts of the worker and its driver.
        """
        before = self.counters(self.worker)
        with measure(self.worker) as counts:
            completion = self.complete(prompt, headers=self.worker.node.pin)
        self.worker.clear_engine_cache()

        assert completion.finish_reason == "length"
        self.assert_no_wrong_bytes()
        return counts + (self.counters(self.worker) - before)

    def send_into_fault(
        self, job: str, target: str, error: int = UNKNOWN
    ) -> tuple[list[int], Completion]:
        """Sends new prompts until one's job meets the fault, which then stays in place.

        The requests are not pinned, so that they can move to another worker.
        """

        def attempt() -> tuple[list[int], Completion] | None:
            self.emulator.clear(self.pid)
            prompt = self.new_prompt()
            if job == "restore":
                self.run(prompt)

            self.emulator.inject(self.pid, target, error, times=1)
            completion = self.complete(prompt)
            wait_until(lambda: has_fired() or self.kv_usage() == 0, "the save")
            return (prompt, completion) if has_fired() else None

        def has_fired() -> bool:
            return self.counters(self.worker)["injected_faults"] > 0

        return wait_until(attempt, "the router to choose the faulty worker")

    def kv_usage(self) -> float:
        return self.worker.engine.metric("vllm:kv_cache_usage_perc")

    def check_recomputed(self, job: str, target: str, after: int = 0, times: int = 1) -> None:
        """Saves and restores a new prompt, with a fault in one of the two jobs."""
        prompt = self.new_prompt()
        if job == "restore":
            self.run(prompt)

        self.emulator.inject(self.pid, target, after=after, times=times)
        counts = self.run(prompt)
        self.emulator.clear(self.pid)
        assert counts["injected_faults"] > 0

        if job == "save":
            counts = self.run(prompt)
        assert counts["computed_tokens"] > 1

    def check_restored(self) -> dict[str, Counter[str]]:
        """Saves and restores a new prompt, and returns the counts of both jobs."""
        prompt = self.new_prompt()
        counts = {job: self.run(prompt) for job in ("save", "restore")}

        assert counts["restore"]["loaded_tokens"] == self._num_tokens
        return counts


@pytest.mark.parametrize("num_tokens", [4096, pytest.param(100_000, marks=pytest.mark.full_size)])
def test_long_restore_is_copied_in_bounded_batches(
    cluster: Cluster, emulator: CudaEmulator, num_tokens: int
) -> None:
    deployment = OffloadingDeployment(cluster, emulator, num_tokens=num_tokens, num_ranks=4)

    restore = deployment.check_restored()["restore"]

    assert 0 < deployment.counters(deployment.worker)["max_batch_entries"] <= MAX_BATCH_ENTRIES
    # Only samples are read back.
    assert 0 < restore["d2h_bytes"] < restore["h2d_bytes"] / 100


def test_node_survives_a_driver_that_crashes_on_large_batches(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    deployment = OffloadingDeployment(
        cluster, emulator, num_tokens=12_288, batch_limit=DRIVER_BATCH_LIMIT
    )

    deployment.check_restored()


def test_short_restore_overtakes_a_long_one(cluster: Cluster, emulator: CudaEmulator) -> None:
    # The long restore takes 20 batches and 5 s on each rank.
    num_tokens = 16_384
    rank_bytes = num_tokens * TOKEN_BYTES_PER_RANK
    deployment = OffloadingDeployment(
        cluster, emulator, num_tokens=num_tokens, h2d_bytes_per_second=rank_bytes // 5
    )
    worker = deployment.worker
    long_prompt = deployment.new_prompt()
    short_prompt = deployment.new_prompt()[:129]
    deployment.run(long_prompt)
    deployment.run(short_prompt)
    before = deployment.counters(worker)["h2d_bytes"]

    with measure(worker) as counts, ThreadPoolExecutor(1) as pool:
        long_response = pool.submit(deployment.complete, long_prompt)
        wait_until(lambda: deployment.counters(worker)["h2d_bytes"] > before, "the first copy")
        deployment.complete(short_prompt)
        num_finished_loads = deployment.num_loads()
        long_response.result()

    deployment.assert_no_wrong_bytes()
    assert counts["loaded_tokens"] == num_tokens + 128
    assert num_finished_loads == 1


@pytest.mark.parametrize("job", ["save", "restore"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_dropped_slice_is_recomputed_over_stale_bytes(
    cluster: Cluster, emulator: CudaEmulator, layout: str, job: str
) -> None:
    peer_access = layout != "mla-without-peer-access"
    deployment = OffloadingDeployment(cluster, emulator, *LAYOUTS[layout], peer_access=peer_access)
    # Fills both caches with the blocks of other prompts.
    for _ in range(2 * HOST_CACHE_PROMPTS):
        deployment.run(deployment.new_prompt())
    num_slices = deployment.check_restored()[job]["large_calls"]

    for index in sorted({0, num_slices // 2, num_slices - 1}):
        deployment.check_recomputed(job, "drop_large", after=index)

    assert deployment.check_restored()["restore"]["d2d_bytes_without_peer_access"] == 0


@pytest.mark.parametrize("job", ["save", "restore"])
@pytest.mark.parametrize(
    ("fault", "times"),
    [
        ("drop_large", 1),
        # Also drops the samples. An unwritten sample must not pass for an unwritten destination.
        ("drop", -1),
        ("corrupt_large", 1),
        ("fail_large", 1),
        ("cuMemcpyBatchAsync_v2", 1),
    ],
)
def test_faulty_copy_into_unused_memory_costs_a_recomputation(
    cluster: Cluster, emulator: CudaEmulator, fault: str, times: int, job: str
) -> None:
    deployment = OffloadingDeployment(cluster, emulator, "--num-gpu-blocks-override", 2048)

    deployment.check_recomputed(job, fault, times=times)

    deployment.check_restored()


@pytest.mark.parametrize("job", ["save", "restore"])
@pytest.mark.parametrize("fault", ["hang_large", "fail_large"], ids=["stuck", "broken-context"])
def test_unusable_gpu_stream_fails_no_request(
    cluster: Cluster, emulator: CudaEmulator, fault: str, job: str
) -> None:
    """The worker may either recompute or go out of service."""
    deployment = OffloadingDeployment(
        cluster, emulator, "--poison-released-blocks", num_workers=2, connector_timeout_s=2
    )
    worker = deployment.worker

    def overwrite_free_blocks() -> None:
        for _ in range(3):
            body = {"prompt": deployment.new_prompt(), "max_tokens": 1}
            worker.engine.request("/v1/completions", body).read()

    prompt, first = deployment.send_into_fault(job, fault, ILLEGAL_ADDRESS)
    if job == "save":
        wait_until(lambda: deployment.kv_usage() == 0, "the save to end or time out")
    overwrite_free_blocks()
    completions = [first, deployment.complete(prompt)]
    overwrite_free_blocks()

    # The stuck copy runs now. It must neither write to reused blocks nor save their contents.
    emulator.clear(deployment.pid)
    wait_until(lambda: deployment.kv_usage() == 0, "free blocks")
    completions.append(deployment.complete(prompt))
    worker.engine.request("/check_released_blocks", {}).read()

    expected = logprobs(deployment.complete(prompt, headers=deployment.workers[1].node.pin))
    assert [logprobs(completion) for completion in completions] == [expected] * 3
    deployment.assert_no_wrong_bytes()
    assert deployment.simulated("blocks_written_after_release_total") == 0
    assert deployment.counters(worker)["uses_after_release"] == 0


def test_stuck_restore_keeps_its_blocks_until_the_copy_has_ended(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    deployment = OffloadingDeployment(cluster, emulator, num_workers=2, connector_timeout_s=2)
    worker = deployment.worker

    deployment.send_into_fault("restore", "hang_large")
    # These 600 steps outlast the connector's delay in releasing a closed session's blocks.
    worker.engine.request("/v1/completions", {"prompt": [1000], "max_tokens": 300}).read()

    # Only the end of the node's process would cancel the copy.
    assert deployment.kv_usage() > 0.25 or not worker.node.is_running()

    emulator.clear(deployment.pid)
    wait_until(lambda: deployment.kv_usage() == 0, "free blocks")
    deployment.assert_no_wrong_bytes()
