"""The CUDA driver emulator refuses what the real driver may refuse, and reports what it did."""

import ctypes
import mmap
import multiprocessing
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest

from harness import wait_until
from harness.cuda_driver import GRANULARITY, INTERPROCESS_EVENT, CudaError, Driver
from harness.cuda_emulator import (
    ILLEGAL_ADDRESS,
    INVALID_CONTEXT,
    INVALID_HANDLE,
    INVALID_VALUE,
    NOT_READY,
    NOT_SUPPORTED,
    OUT_OF_MEMORY,
    PEER_ACCESS_UNSUPPORTED,
    UNKNOWN,
    CudaEmulator,
    Fault,
    build,
)

PEER_ACCESS_ALREADY_ENABLED = 704
CONTEXT_IS_DESTROYED = 709
HOST_MEMORY_ALREADY_REGISTERED = 712

DATA = bytes(range(256)) * 16
SIZE = len(DATA)


class HostAccess(Driver):
    def map_host_memory(self, size: int) -> int:
        self._mapping = mmap.mmap(-1, size)
        return ctypes.addressof(ctypes.c_char.from_buffer(self._mapping))

    def dereference(self, address: int, size: int) -> bytes:
        return ctypes.string_at(address, size)

    def export_chunk(self, handle: int) -> int:
        return self.get("cuMemExportToShareableHandle", handle, 1, 0)

    def import_chunk(self, pid: int, fd: int) -> int:
        """A memfd can be opened by its path, which spares these tests a socket."""
        with open(f"/proc/{pid}/fd/{fd}", "r+b") as file:
            return self.get("cuMemImportFromShareableHandle", file.fileno(), 1)

    def close_descriptor(self, fd: int) -> None:
        os.close(fd)


class DriverProcess:
    """A child process that runs the methods of `HostAccess`. It starts in the context of GPU 0."""

    def __init__(self, env: dict[str, str]) -> None:
        self._pipe, remote = multiprocessing.Pipe()
        arguments = (remote, env, str(build() / "libcuda.so.1"))
        self.child = multiprocessing.get_context("fork").Process(target=self._serve, args=arguments)
        self.child.start()
        remote.close()
        self.pid = self.child.pid
        self.context = self.use_gpu(0)

    def __getattr__(self, method: str) -> Callable[..., Any]:
        def call(*arguments: object, **options: object) -> Any:
            self._pipe.send((method, arguments, options))
            assert self._pipe.poll(30), f"{method} hangs"
            result = self._pipe.recv()
            if isinstance(result, CudaError):
                raise result
            return result

        return call

    def allocate_data(self) -> int:
        pointer = self.allocate(SIZE)
        self.write(pointer, DATA)
        return pointer

    @staticmethod
    def _serve(pipe: Connection, env: dict[str, str], library: str) -> None:
        # Otherwise pytest's handler prints a traceback for an expected crash.
        signal.signal(signal.SIGSEGV, signal.SIG_DFL)
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
        os.environ.update(env)
        driver = HostAccess(library)
        while True:
            method, arguments, options = pipe.recv()
            try:
                pipe.send(getattr(driver, method)(*arguments, **options))
            except CudaError as error:
                pipe.send(error)


Spawn = Callable[..., DriverProcess]


@pytest.fixture
def emulator(tmp_path: Path) -> CudaEmulator:
    return CudaEmulator(tmp_path)


@pytest.fixture
def spawn(emulator: CudaEmulator) -> Iterator[Spawn]:
    processes = []

    def start(visible: str | None = None, **settings: Any) -> DriverProcess:
        env = emulator.env(**settings) | ({"CUDA_VISIBLE_DEVICES": visible} if visible else {})
        processes.append(DriverProcess(env))
        return processes[-1]

    yield start
    for process in processes:
        process.child.kill()
        process.child.join()


@pytest.fixture
def gpu(spawn: Spawn) -> DriverProcess:
    return spawn()


@contextmanager
def fails_with(code: int) -> Iterator[None]:
    with pytest.raises(CudaError) as caught:
        yield
    assert caught.value.code == code


def test_cpu_access_to_device_memory_crashes(gpu: DriverProcess) -> None:
    with pytest.raises(EOFError):
        gpu.dereference(gpu.allocate_data(), 1)

    gpu.child.join()
    assert gpu.child.exitcode == -signal.SIGSEGV


def test_calls_need_a_live_context(gpu: DriverProcess, emulator: CudaEmulator) -> None:
    gpu.allocate(SIZE)
    gpu.call("cuDevicePrimaryCtxRelease_v2", 0)
    assert emulator.counters(gpu.pid)["live_allocations"] == 0
    with fails_with(CONTEXT_IS_DESTROYED):
        gpu.allocate(SIZE)

    gpu.call("cuCtxSetCurrent", None)
    with fails_with(INVALID_CONTEXT):
        gpu.allocate(SIZE)


def test_uuid_identifies_machine_and_physical_gpu(spawn: Spawn) -> None:
    everything, subset, elsewhere = spawn(), spawn(visible="5,2,9,1"), spawn(machine="b")

    assert (everything.get("cuDeviceGetCount"), subset.get("cuDeviceGetCount")) == (8, 2)
    assert subset.uuid(1) == everything.uuid(2) != everything.uuid(1)
    assert elsewhere.uuid(0) != everything.uuid(0)


def test_stalled_stream_delays_its_copy(gpu: DriverProcess, emulator: CudaEmulator) -> None:
    source, host, stream = gpu.allocate_data(), gpu.map_host_memory(SIZE), gpu.create_stream()
    gpu.call("cuMemHostRegister_v2", host, SIZE, 0)

    emulator.inject(gpu.pid, "stall")
    gpu.call("cuMemcpyAsync", host, source, SIZE, stream)
    with fails_with(NOT_READY):
        gpu.call("cuStreamQuery", stream)
    assert gpu.dereference(host, SIZE) == bytes(SIZE)

    emulator.clear(gpu.pid)
    gpu.call("cuStreamSynchronize", stream)
    assert gpu.dereference(host, SIZE) == DATA


def test_copy_must_lie_within_one_range(gpu: DriverProcess) -> None:
    device, freed, host = gpu.allocate(SIZE), gpu.allocate(SIZE), gpu.map_host_memory(4 * SIZE)
    gpu.call("cuMemFree_v2", freed)
    gpu.call("cuMemHostRegister_v2", host + SIZE, SIZE, 0)
    gpu.call("cuMemHostRegister_v2", host + 2 * SIZE, SIZE, 0)

    for source in (device + 1, freed, host + 1, host + SIZE + 1, host + 2 * SIZE + 1):
        with fails_with(INVALID_VALUE):
            gpu.call("cuMemcpyAsync", device, source, SIZE, None)
    for source in (host, host + SIZE):
        gpu.call("cuMemcpyAsync", device, source, SIZE, None)


def test_host_registration_limits(spawn: Spawn) -> None:
    gpu = spawn(host_register_limit=4 * SIZE)
    host = gpu.map_host_memory(4 * SIZE)
    with fails_with(INVALID_VALUE):
        gpu.call("cuMemHostRegister_v2", host, 4 * SIZE, 0)

    gpu.call("cuMemHostRegister_v2", host + SIZE, SIZE, 0)
    with fails_with(HOST_MEMORY_ALREADY_REGISTERED):
        gpu.call("cuMemHostRegister_v2", host, 3 * SIZE, 0)


def test_free_during_copy_breaks_the_context(gpu: DriverProcess, emulator: CudaEmulator) -> None:
    source, destination, stream = gpu.allocate(SIZE), gpu.allocate(SIZE), gpu.create_stream()
    emulator.inject(gpu.pid, "stall")
    gpu.call("cuMemcpyAsync", destination, source, SIZE, stream)
    gpu.call("cuMemFree_v2", source)
    emulator.clear(gpu.pid)

    with fails_with(ILLEGAL_ADDRESS):
        gpu.call("cuStreamSynchronize", stream)
    with fails_with(ILLEGAL_ADDRESS):
        gpu.allocate(SIZE)
    assert emulator.counters(gpu.pid)["uses_after_release"] == 1


def test_imports_are_counted_per_context(spawn: Spawn, emulator: CudaEmulator) -> None:
    exporter, importer = spawn(), spawn()
    handle = exporter.export_memory(exporter.allocate_data())
    first = importer.open_memory(handle)
    assert importer.open_memory(handle) == first

    importer.use_gpu(1)
    assert importer.read(importer.open_memory(handle), SIZE) == DATA

    importer.use_gpu(0)
    for num_mappings in (2, 1):
        importer.call("cuIpcCloseMemHandle", first)
        assert emulator.counters(importer.pid)["live_ipc_mappings"] == num_mappings


def test_ipc_restrictions(spawn: Spawn) -> None:
    exporter, importer, without_peers = spawn(), spawn(), spawn(peer_access=False)
    pointer = exporter.allocate(SIZE)
    handle = exporter.export_memory(pointer)
    without_peers.use_gpu(1)

    for process, code in [
        (exporter, INVALID_CONTEXT),
        (spawn(machine="b"), INVALID_HANDLE),
        (spawn(visible="1"), INVALID_VALUE),
        (without_peers, PEER_ACCESS_UNSUPPORTED),
    ]:
        with fails_with(code):
            process.open_memory(handle)
    with fails_with(INVALID_VALUE):
        importer.open_memory(handle, flags=0)

    imported = importer.open_memory(handle)
    for unexportable in (imported, importer.get("cuMemAllocAsync", SIZE, None)):
        with fails_with(INVALID_VALUE):
            importer.export_memory(unexportable)

    # The new allocation reuses the file descriptor that the handle names.
    importer.call("cuIpcCloseMemHandle", imported)
    exporter.call("cuMemFree_v2", pointer)
    exporter.allocate(SIZE)
    with fails_with(INVALID_HANDLE):
        importer.open_memory(handle)


def test_peer_access(gpu: DriverProcess, emulator: CudaEmulator) -> None:
    source = gpu.allocate(SIZE)
    gpu.use_gpu(1)
    destination = gpu.allocate(SIZE)
    assert [gpu.get("cuDeviceCanAccessPeer", 1, peer) for peer in (0, 1)] == [1, 0]

    gpu.call("cuMemcpyAsync", destination, source, SIZE, None)
    gpu.call("cuCtxEnablePeerAccess", gpu.context, 0)
    gpu.call("cuMemcpyAsync", destination, source, SIZE, None)
    assert emulator.counters(gpu.pid)["d2d_bytes_without_peer_access"] == SIZE

    with fails_with(PEER_ACCESS_ALREADY_ENABLED):
        gpu.call("cuCtxEnablePeerAccess", gpu.context, 0)


def test_imported_event_follows_latest_record(spawn: Spawn, emulator: CudaEmulator) -> None:
    exporter, importer = spawn(), spawn()
    with fails_with(INVALID_VALUE):
        exporter.get("cuEventCreate", 0x4)
    event, stream = exporter.get("cuEventCreate", INTERPROCESS_EVENT), exporter.create_stream()
    imported = importer.open_event(exporter.export_event(event))
    assert importer.is_complete(imported)

    for _ in range(2):
        emulator.inject(exporter.pid, "stall")
        exporter.call("cuEventRecord", event, stream)
        assert not importer.is_complete(imported)

        emulator.clear(exporter.pid)
        exporter.call("cuStreamSynchronize", stream)
        assert importer.is_complete(imported)

    exporter.use_gpu(1)
    with fails_with(INVALID_HANDLE):
        exporter.call("cuEventRecord", event, exporter.create_stream())


@pytest.mark.parametrize(
    ("function", "version"), [("cuMemcpyBatchAsync", 12080), ("cuMemcpyBatchAsync_v2", 13000)]
)
def test_batch_copy(spawn: Spawn, function: str, version: int) -> None:
    gpu, older = spawn(driver_version=version), spawn(driver_version=version - 10)
    source, destination, stream = gpu.allocate_data(), gpu.allocate(SIZE), gpu.create_stream()
    copies = [(destination, source + 10, 5), (destination + 5, source, 3)]

    with fails_with(NOT_SUPPORTED):
        older.copy_batch(copies, older.create_stream(), function=function)
    with fails_with(INVALID_VALUE):
        gpu.copy_batch(copies, 0, function=function)
    with fails_with(INVALID_VALUE):
        gpu.copy_batch(copies, stream, access_order=0, function=function)

    gpu.copy_batch(copies, stream, function=function)
    gpu.call("cuStreamSynchronize", stream)
    assert gpu.read(destination, 9) == DATA[10:15] + DATA[:3] + b"\0"


def test_rate_limit(spawn: Spawn) -> None:
    gpu = spawn(d2d_bytes_per_second=10 * SIZE)
    start = time.monotonic()
    gpu.call("cuMemcpyAsync", gpu.allocate(SIZE), gpu.allocate(SIZE), SIZE, None)
    gpu.call("cuCtxSynchronize")
    assert time.monotonic() - start >= 0.1


def test_counters_survive_a_kill(gpu: DriverProcess, emulator: CudaEmulator) -> None:
    source, destination = gpu.allocate_data(), gpu.allocate(SIZE)
    gpu.copy_batch([(destination, source, 7), (destination + 7, source, 2)], gpu.create_stream())
    gpu.read(source, 5)
    thread = Path(f"/proc/{gpu.pid}/comm").read_text().strip()
    gpu.child.kill()
    wait_until(lambda: not gpu.child.is_alive())

    copies = {"h2d_bytes": SIZE, "d2h_bytes": 5, "d2d_bytes": 9, "d2d_calls": 1, "batch_entries": 2}
    live = {"live_allocations": 2, "live_allocated_bytes": 2 * SIZE, "live_streams": 1}
    assert (copies | live | {"cuMemAlloc_v2": 2}).items() <= emulator.counters(gpu.pid).items()
    assert copies.items() <= emulator.counters(gpu.pid, thread).items()
    assert not emulator.counters(gpu.pid, "another")


@pytest.mark.parametrize("from_start", [True, False])
def test_injected_error(spawn: Spawn, emulator: CudaEmulator, from_start: bool) -> None:
    fault = Fault("cuMemAlloc_v2", OUT_OF_MEMORY, after=1, times=2)
    gpu = spawn(faults=[Fault("cuMemFree_v2"), fault] if from_start else [])
    if not from_start:
        emulator.inject(gpu.pid, **vars(fault))

    gpu.allocate(SIZE)
    for _ in range(2):
        with fails_with(OUT_OF_MEMORY):
            gpu.allocate(SIZE)
    gpu.allocate(SIZE)


def test_injected_copy_faults(gpu: DriverProcess, emulator: CudaEmulator) -> None:
    source = gpu.allocate_data()

    def copy_with(target: str) -> int:
        emulator.inject(gpu.pid, target, times=1)
        destination = gpu.allocate(SIZE)
        gpu.call("cuMemcpyAsync", destination, source, SIZE, None)
        return destination

    assert gpu.read(copy_with("drop"), SIZE) == bytes(SIZE)
    assert sum(map(int.__ne__, gpu.read(copy_with("corrupt_d2d"), SIZE), DATA)) == 1
    assert gpu.read(copy_with("drop_h2d"), SIZE) == DATA

    copy_with("fail")
    with fails_with(UNKNOWN):
        gpu.call("cuCtxSynchronize")
    gpu.call("cuCtxSynchronize")


def test_chunk_needs_access_and_lives_until_its_last_mapping_is_gone(spawn: Spawn) -> None:
    exporter, importer = spawn(), spawn()
    free = exporter.free_bytes()
    handle = exporter.create_chunk(GRANULARITY, 0)
    fd = exporter.export_chunk(handle)
    source, target = exporter.reserve(GRANULARITY), importer.reserve(GRANULARITY)
    exporter.map_chunk(source, GRANULARITY, handle)
    importer.map_chunk(target, GRANULARITY, importer.import_chunk(exporter.pid, fd))
    exporter.close_descriptor(fd)

    exporter.grant_access(source, GRANULARITY, 0)
    exporter.write(source, DATA)
    with fails_with(INVALID_VALUE):
        importer.read(target, SIZE)
    importer.grant_access(target, GRANULARITY, 0)
    assert importer.read(target, SIZE) == DATA

    exporter.call("cuMemUnmap", source, GRANULARITY)
    assert exporter.free_bytes() == free - GRANULARITY
    importer.call("cuMemUnmap", target, GRANULARITY)
    assert exporter.free_bytes() == free


def test_chunk_is_exportable_only_on_request_and_not_through_ipc(gpu: DriverProcess) -> None:
    handle = gpu.create_chunk(GRANULARITY, 0, handle_types=0)
    with fails_with(INVALID_VALUE):
        gpu.export_chunk(handle)

    pointer = gpu.reserve(GRANULARITY)
    gpu.map_chunk(pointer, GRANULARITY, handle)
    with fails_with(INVALID_VALUE):
        gpu.export_memory(pointer)


def test_contexts_and_page_tables_take_gpu_memory_until_their_process_dies(spawn: Spawn) -> None:
    observer = spawn()
    free = observer.free_bytes()
    other = spawn()
    other.use_gpu(1)
    other.call("cuMemHostRegister_v2", other.map_host_memory(1 << 20), 1 << 20, 1)

    assert free - observer.free_bytes() == (512 << 20) + 256 * 8
    other.child.kill()
    other.child.join()
    assert observer.free_bytes() == free
