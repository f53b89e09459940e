"""The host tiers, with copies that take as long as they would over PCIe. Their policies are unchanged."""

import ctypes
import heapq
import itertools
import threading
import time

import numpy as np
import torch
from starling.connector import client
from starling.vllm import StarlingConnector
from vllm.distributed.kv_transfer.kv_connector.v1.simple_cpu_offload_connector import SimpleCPUOffloadConnector
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec

from routers.timed_vllm.spec import EngineSpec


class Copy:
    """Has the methods of a CUDA event."""

    def __init__(self, ends_at):
        self.ends_at = ends_at

    def query(self):
        return time.monotonic() >= self.ends_at

    def synchronize(self):
        time.sleep(max(self.ends_at - time.monotonic(), 0))


class Pcie:
    """Each direction carries one copy at a time."""

    def __init__(self):
        self.block_seconds = EngineSpec.from_environment().timing.copy_block_ms / 1e3
        self.free_at = {True: 0, False: 0}

    def start_copy(self, num_blocks, is_store):
        self.free_at[is_store] = max(self.free_at[is_store], time.monotonic()) + num_blocks * self.block_seconds
        return Copy(self.free_at[is_store])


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


class DelayedJobs:
    """Holds each job back for the time of its copy, because the node's own copy takes almost none.

    A save is charged in full, also for the blocks that the node already has and skips.
    """

    def __init__(self, send):
        self.send = send
        self.pcie = Pcie()
        self.queue = []
        self.numbers = itertools.count()
        # A sequence's messages stay in order.
        self.last_due = {}
        self.changed = threading.Condition()
        threading.Thread(target=self.run, daemon=True).start()

    def submit(self, session, message):
        with self.changed:
            due = self.last_due.pop(message.get("sequence"), 0)
            if "blocks" in message:
                due = max(due, self.pcie.start_copy(len(message["blocks"]), message["type"] != "load").ends_at)
                self.last_due[message["sequence"]] = due

            heapq.heappush(self.queue, (due, next(self.numbers), session, message))
            self.changed.notify()

    def run(self):
        with self.changed:
            while True:
                while self.queue and self.queue[0][0] <= time.monotonic():
                    self.send(*heapq.heappop(self.queue)[2:])
                self.changed.wait(self.queue[0][0] - time.monotonic() if self.queue else None)


class TimedStarlingConnector(StarlingConnector):
    def _start_client(self, *arguments):
        jobs = DelayedJobs(client.Session.send)
        flush = client.Session.flush

        def flush_exclusively(session):
            with jobs.changed:
                flush(session)

        client.Session.send = lambda session, message: jobs.submit(session, message)
        client.Session.flush = flush_exclusively
        return super()._start_client(*arguments)
