"""Lets vLLM's `OffloadingConnector` run on a CPU, for tests of its KV events and cache hits.

Its scheduler side is unchanged. The worker, which needs CUDA, is replaced by one that copies
nothing, so the output after a load is wrong.
"""

from typing import Any

from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec


class NoCopyWorker(OffloadingWorker):
    def __init__(self) -> None:
        self._finished: list[TransferResult] = []

    def submit_store(self, job_id: int, *_: Any, **__: Any) -> bool:
        self._finished.append(TransferResult(job_id, success=True))
        return True

    submit_load = submit_store

    def get_finished(self) -> list[TransferResult]:
        finished, self._finished = self._finished, []
        return finished

    def wait(self, job_ids: set[int]) -> None:
        pass

    make_compute_wait = wait


class HostSpec(CPUOffloadingSpec):
    def get_worker(self, _: Any) -> OffloadingWorker:
        return NoCopyWorker()


class TieringSpec(TieringOffloadingSpec):
    def get_worker(self, _: Any) -> OffloadingWorker:
        return NoCopyWorker()


def enable_fallback(vendor: str) -> None:
    """Lets Starling's connector fall back to vLLM's default tier, as it does on a GPU."""
    from starling.vllm import connector, fallback

    connector.is_amd = lambda: vendor == "amd"
    fallback.has_copy_kernels = lambda: True
    CPUOffloadingSpec.get_worker = HostSpec.get_worker
