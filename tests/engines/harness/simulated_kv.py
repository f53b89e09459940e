"""The KV cache of `simulated_vllm.py`, in memfds or on emulated GPUs.

A page is [head, token, bytes]. The bytes of one head and token are a hash of the sequence up to
that token, with the numbers of the layer and the head in place of the first eight. They do not
depend on the layout or the tensor-parallel size, and are cheap to produce and to compare in bulk.
"""

import fcntl
import functools
import hashlib
import mmap
import os
import signal
import threading
import time
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from cuda_driver import GRANULARITY, Driver

from starling.connector import cuda_ipc
from starling.connector.gpu_reservation import GpuReservation
from starling.connector.shared_cache import SharedCache
from starling.vllm.layout import Layer, PageFormat

# Like a PyTorch tensor, a cache starts inside its allocation.
ALLOCATION_OFFSET = 512
# The size of a huge page.
PREFAULT_BYTES = 2 << 20
POISON = b"\xdb"


@dataclass(frozen=True)
class KvShape:
    num_layers: int
    # MLA has one, which every rank holds.
    num_kv_heads: int
    # Keys and values of one head and token. A multiple of 8, and at least 16.
    head_bytes: int
    block_size: int


SHAPES = {
    "tiny": KvShape(num_layers=2, num_kv_heads=2, head_bytes=16, block_size=32),
    "llama-70b": KvShape(num_layers=80, num_kv_heads=8, head_bytes=512, block_size=16),
    "deepseek-v3": KvShape(num_layers=61, num_kv_heads=1, head_bytes=1152, block_size=64),
}


@dataclass(frozen=True)
class Layout:
    """Where each rank keeps its pages."""

    shape: KvShape
    num_ranks: int
    num_blocks: int
    is_block_major: bool
    # Layers take turns among the block tables. Only table 0 has full attention.
    num_tables: int = 1

    def __post_init__(self) -> None:
        if self.num_ranks % self.num_shards or self.shape.num_kv_heads % self.num_shards:
            raise ValueError("one of the numbers of ranks and KV heads must divide the other")
        if self.shape.head_bytes % 8 or self.shape.head_bytes < 16:
            raise ValueError("the bytes of a head must be a multiple of 8, and at least 16")

    @property
    def num_shards(self) -> int:
        return min(self.num_ranks, self.shape.num_kv_heads)

    @property
    def page_bytes(self) -> int:
        return len(self.heads_of(0)) * self.shape.block_size * self.shape.head_bytes

    @property
    def rank_bytes(self) -> int:
        return self.shape.num_layers * self.num_blocks * self.page_bytes

    @functools.cached_property
    def layers(self) -> list[Layer]:
        page = PageFormat([(0, self.page_bytes)], self.num_shards, [])
        layer_stride = self.page_bytes * (1 if self.is_block_major else self.num_blocks)
        block_stride = self.page_bytes * (self.shape.num_layers if self.is_block_major else 1)
        return [
            Layer(str(index), index % self.num_tables, index * layer_stride, block_stride, page)
            for index in range(self.shape.num_layers)
        ]

    def page_id(self, block_id: int, table: int) -> int:
        """Differs between tables, so that a copy that uses the wrong table moves wrong bytes."""
        return (block_id + table) % self.num_blocks

    def heads_of(self, rank: int) -> range:
        count = self.shape.num_kv_heads // self.num_shards
        first = rank * self.num_shards // self.num_ranks * count
        return range(first, first + count)


@dataclass(frozen=True)
class Span:
    """Consecutive tokens within one block."""

    block_id: int
    first_slot: int
    # The concatenated `token_values` of the tokens.
    values: bytes
    # Whether sliding-window layers still read the block.
    is_in_window: bool = True


def token_values(previous: bytes, token: int, size: int) -> bytes:
    """Returns the bytes of a token, given those of the token before it."""
    return hashlib.shake_128(previous[:16] + token.to_bytes(8, "little")).digest(size)


class Rank:
    """One rank's pages. Its methods stand in for kernels."""

    def __init__(self, layout: Layout, rank: int, memory: memoryview) -> None:
        self._layout = layout
        self._heads = layout.heads_of(rank)
        self._memory = memory
        self._labels_by_length: dict[int, array[int]] = {}

    def write(self, spans: Sequence[Span]) -> None:
        for span in spans:
            content = memoryview(self._render(span))
            for start, run in self._runs(span):
                run[:] = content[start : start + len(run)]

    def count_wrong_bytes(self, span: Span) -> int:
        content = self._render(span)
        layers = self._layout.layers
        return sum(
            _count_differences(run, content[start : start + len(run)])
            for start, run in self._runs(span)
            if not content.startswith(run, start)
            and (span.is_in_window or layers[start * len(layers) // len(content)].table == 0)
        )

    def pages(self, block_id: int) -> Iterator[memoryview]:
        size = self._layout.page_bytes
        ids = [self._layout.page_id(block_id, table) for table in range(self._layout.num_tables)]
        for layer in self._layout.layers:
            start = layer.offset + ids[layer.table] * layer.stride
            yield self._memory[start : start + size]

    def _render(self, span: Span) -> bytearray:
        """Returns the span's bytes as [layer, head, token, bytes]."""
        shape = self._layout.shape
        content = bytearray(span.values) * (shape.num_layers * len(self._heads))
        labels = self._labels(len(span.values) // shape.head_bytes)
        memoryview(content).cast("Q")[:: shape.head_bytes // 8] = labels
        return content

    def _labels(self, num_tokens: int) -> "array[int]":
        if num_tokens not in self._labels_by_length:
            layers = range(self._layout.shape.num_layers)
            labels = [(layer + 1) << 32 | head for layer in layers for head in self._heads]
            repeated = (label for label in labels for _ in range(num_tokens))
            self._labels_by_length[num_tokens] = array("Q", repeated)
        return self._labels_by_length[num_tokens]

    def _runs(self, span: Span) -> Iterator[tuple[int, memoryview]]:
        """Yields each contiguous part of the span, after its offset in the rendered bytes."""
        shape = self._layout.shape
        head_stride = shape.block_size * shape.head_bytes
        size = len(span.values)
        position = 0
        for page in self.pages(span.block_id):
            if size == head_stride:
                yield position, page
                position += len(page)
                continue
            for start in range(span.first_slot * shape.head_bytes, len(page), head_stride):
                yield position, page[start : start + size]
                position += size


def _count_differences(actual: memoryview, expected: bytearray) -> int:
    difference = int.from_bytes(actual, "little") ^ int.from_bytes(expected, "little")
    return len(actual) - difference.to_bytes(len(actual), "little").count(0)


class HostCache:
    """One memfd per rank, as in vLLM's CPU backend."""

    def __init__(self, layout: Layout) -> None:
        self.fds = [os.memfd_create("rank", os.MFD_ALLOW_SEALING) for _ in range(layout.num_ranks)]
        self.handles: list[dict[str, Any]] = [{}] * layout.num_ranks
        self.ranks = []
        for rank, fd in enumerate(self.fds):
            os.ftruncate(fd, layout.rank_bytes)
            fcntl.fcntl(fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)
            self.ranks.append(Rank(layout, rank, memoryview(mmap.mmap(fd, 0))))

    def run_step(self, step: int, spans: Sequence[Span], seconds: float, samples: bool) -> None:
        time.sleep(seconds)
        for rank in self.ranks:
            rank.write(spans)

    def synchronize(self) -> None:
        pass


@dataclass
class _Gpu:
    pointer: int
    context: int
    stream: int
    step_events: cuda_ipc.StepEvents


class ExtensibleMemory:
    """A rank's memory laid out like vLLM's extensible cache: chunks at fixed addresses."""

    def __init__(self, driver: Driver, gpu: int, layout: Layout, socket: str) -> None:
        self._driver = driver
        self._gpu = gpu
        self._size = layout.rank_bytes + -layout.rank_bytes % GRANULARITY
        layer_bytes = layout.num_blocks * layout.page_bytes
        has_one_chunk = layout.is_block_major or layer_bytes % GRANULARITY
        self._chunk_bytes = self._size if has_one_chunk else layer_bytes

        reservation = GpuReservation()
        self.pointer = driver.reserve(self._size)
        self._chunks = range(self.pointer, self.pointer + self._size, self._chunk_bytes)
        self.commit()
        if "TAKE_ALL_BUT_BYTES" in os.environ:
            driver.allocate(driver.free_bytes() - int(os.environ["TAKE_ALL_BUT_BYTES"]))
        reservation.release()
        self.shared = SharedCache(socket, [(start, self._chunk_bytes) for start in self._chunks])

    def commit(self) -> None:
        for start in self._chunks:
            handle = self._driver.create_chunk(self._chunk_bytes, self._gpu)
            self._driver.map_chunk(start, self._chunk_bytes, handle)
        self._driver.grant_access(self.pointer, self._size, self._gpu)

    def replace(self) -> None:
        """Frees the memory and commits new, as a sleep and a wake-up do."""
        self.shared.withdraw()
        self._driver.call("cuMemUnmap", self.pointer, self._size)
        self.commit()
        self.shared.restore()


class CudaCache:
    """One allocation per rank, each on its own emulated GPU.

    Only sampling makes an engine wait for its GPUs. The writes of a step that samples no token
    land `write_delay` seconds after the step has returned.

    With EXTENSIBLE_CACHE=PATH in the environment, the memory is `ExtensibleMemory`, whose sockets
    start with PATH. SIGUSR1 then replaces it.
    """

    def __init__(self, layout: Layout, first_gpu: int, write_delay: float) -> None:
        self.fds: list[int] = []
        self.handles: list[dict[str, Any]] = []
        self.ranks: list[Rank] = []
        self._driver = driver = Driver()
        self._write_delay = write_delay
        self._gpus: list[_Gpu] = []
        self._layout = layout
        self._prefaulted: set[int] = set()
        self._extensible: list[ExtensibleMemory] = []

        size = layout.rank_bytes
        for rank in range(layout.num_ranks):
            context = driver.use_gpu(first_gpu + rank)
            if path := os.environ.get("EXTENSIBLE_CACHE"):
                chunks = ExtensibleMemory(driver, first_gpu + rank, layout, f"{path}.{rank}")
                self._extensible.append(chunks)
                pointer = chunks.pointer
                memory = {"cuda": chunks.shared.describe()}
            else:
                pointer = driver.allocate(ALLOCATION_OFFSET + size) + ALLOCATION_OFFSET
                memory = {"cuda": cuda_ipc.export_allocation(pointer, size)}

            events = cuda_ipc.StepEvents(pointer, max_steps_in_flight=2)
            if "EXPORT_EACH_LAYER" in os.environ:
                step = size // layout.shape.num_layers
                memory = cuda_ipc.export_rank((pointer + at, step) for at in range(0, size, step))

            self._gpus.append(_Gpu(pointer, context, driver.create_stream(), events))
            self.handles.append({**memory, "step_events": events.handles})
            self.ranks.append(Rank(layout, rank, driver.shadow(pointer, size)))

        if self._extensible:
            signal.signal(signal.SIGUSR1, lambda *_: self._replace_memory())

    def _replace_memory(self) -> None:
        for chunks in self._extensible:
            chunks.replace()
        print("replaced the KV cache's memory", flush=True)

    def run_step(self, step: int, spans: Sequence[Span], seconds: float, samples: bool) -> None:
        """Takes `seconds`, or as long as the writes take if they are slower and awaited."""
        end = time.monotonic() + seconds
        is_late = self._write_delay > 0 and not samples
        if spans:
            self._launch(step, spans, end + self._write_delay if is_late else 0)
            if not is_late:
                self.synchronize()
        _sleep_until(end)

    def synchronize(self) -> None:
        for gpu in self._gpus:
            self._driver.call("cuCtxSetCurrent", gpu.context)
            self._driver.call("cuStreamSynchronize", gpu.stream)

    def _launch(self, step: int, spans: Sequence[Span], start: float) -> None:
        self._prefault({span.block_id for span in spans} - self._prefaulted)

        def kernel(rank: Rank) -> None:
            _sleep_until(start)
            rank.write(spans)

        for gpu, rank in zip(self._gpus, self.ranks, strict=True):
            self._driver.call("cuCtxSetCurrent", gpu.context)
            self._driver.launch(gpu.stream, functools.partial(kernel, rank))
            gpu.step_events.record(step, gpu.stream)

    def _prefault(self, block_ids: set[int]) -> None:
        self._prefaulted |= block_ids
        layers = self._layout.layers
        starts = (layer.offset + each * layer.stride for each in block_ids for layer in layers)
        for offset in {start - start % PREFAULT_BYTES for start in starts}:
            for gpu in self._gpus:
                self._driver.prefault(gpu.pointer + offset, 1)


def _sleep_until(deadline: float) -> None:
    time.sleep(max(0, deadline - time.monotonic()))


class ReleasedBlocks:
    """Fills released blocks with a pattern, and counts those in which it changes. Thread-safe."""

    def __init__(self, cache: HostCache | CudaCache, layout: Layout) -> None:
        self.num_overwritten = 0
        self._cache = cache
        self._pattern = POISON * layout.page_bytes
        self._poisoned: set[int] = set()
        self._lock = threading.Lock()

    def poison(self, block_id: int) -> None:
        # The engine's own pending writes must not count.
        self._cache.synchronize()
        with self._lock:
            self._fill(block_id)
            self._poisoned.add(block_id)

    def reuse(self, block_id: int) -> None:
        with self._lock:
            if block_id in self._poisoned:
                self._check(block_id)
                self._poisoned.remove(block_id)

    def check_all(self) -> None:
        with self._lock:
            for block_id in self._poisoned:
                self._check(block_id)

    def _check(self, block_id: int) -> None:
        if not all(map(self._pattern.startswith, self._pages(block_id))):
            self.num_overwritten += 1
            self._fill(block_id)

    def _fill(self, block_id: int) -> None:
        for page in self._pages(block_id):
            page[:] = self._pattern

    def _pages(self, block_id: int) -> Iterator[memoryview]:
        for rank in self._cache.ranks:
            yield from rank.pages(block_id)
