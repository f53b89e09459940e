"""vLLM's host tiers, with copies that take as long as they would over PCIe. Their policies are unchanged."""

import ctypes

import numpy as np
import torch
from vllm.distributed.kv_transfer.kv_connector.v1.simple_cpu_offload_connector import SimpleCPUOffloadConnector
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec

from routers.timed_vllm.device import Pcie


class EagerWorker(OffloadingWorker):
    def __init__(self, num_blocks, block_bytes):
        self.memory = np.zeros((num_blocks, block_bytes), np.uint8)
        self.pcie = Pcie()
        self.copies = {}

    def submit_store(self, job_id, device, host):
        return self.submit(job_id, device, host, is_store=True)

    def submit_load(self, job_id, host, device, expedited=False):
        return self.submit(job_id, device, host, is_store=False)

    def submit(self, job_id, device, host, is_store):
        block_bytes = self.memory.shape[1]
        for on_device, block_id in zip(device.ptrs.tolist(), host.block_ids.tolist(), strict=True):
            on_host = self.memory.ctypes.data + block_id * block_bytes
            target, source = (on_host, on_device) if is_store else (on_device, on_host)
            ctypes.memmove(target, source, block_bytes)

        self.copies[job_id] = self.pcie.start_copy(len(host.block_ids), is_store)
        return True

    def get_finished(self):
        finished = [job_id for job_id, copy in self.copies.items() if copy.query()]
        for job_id in finished:
            del self.copies[job_id]
        return [TransferResult(job_id, True) for job_id in finished]

    def wait(self, job_ids):
        for job_id in self.copies.keys() & job_ids:
            self.copies[job_id].synchronize()

    make_compute_wait = wait


class EagerSpec(CPUOffloadingSpec):
    """For vLLM's `OffloadingConnector`, which `--kv-offloading-size` selects."""

    def get_worker(self, _caches):
        return EagerWorker(self.num_chunks, self.cpu_page_size_per_worker)


class LazyBackend:
    def __init__(self, device, num_host_blocks):
        self.device = device
        self.host = np.zeros((num_host_blocks, device.shape[1]), np.uint8)
        self.pcie = Pcie()

    def launch_copy(self, source_ids, target_ids, is_store, event_idx, events_list):
        target, source = (self.host, self.device) if is_store else (self.device, self.host)
        target[target_ids] = source[source_ids]
        events_list.append((event_idx, self.pcie.start_copy(len(source_ids), is_store)))

    def shutdown(self):
        pass


class LazyConnector(SimpleCPUOffloadConnector):
    """vLLM's lazy offloading, which saves blocks shortly before the device evicts them."""

    def register_kv_caches(self, caches):
        (cache,) = caches.values()
        num_host_blocks = self._vllm_config.kv_transfer_config.kv_connector_extra_config["num_cpu_blocks"]
        self.worker_handler._backend = LazyBackend(cache.view(len(cache), -1).view(torch.uint8).numpy(), num_host_blocks)

    def wait_for_save(self):
        worker = self.worker_handler
        step = worker._connector_metadata
        if step and step.store_gpu_blocks:
            worker._backend.launch_copy(
                step.store_gpu_blocks, step.store_cpu_blocks, True, step.store_event, worker._store_events
            )
