"""A server that runs the connector's scheduler and client without vLLM or a model.

It has a paged KV cache in host memory or on emulated GPUs. Before it samples a token, it compares
the sequence's KV bytes on every rank with their true values, and a single wrong byte changes the
output. The metrics named `simulated:` report what a real engine could not know.

The scheduler follows vLLM's wherever the connector could be misled. Blocks enter the prefix cache
and tokens count as computed when a step is scheduled, but the step writes them only after the next
one has been scheduled. Freed blocks keep their bytes. Prefills are chunked, requests are aborted
when their client disconnects, and the newest request is preempted when blocks run out.
"""

import argparse
import contextlib
import dataclasses
import hashlib
import itertools
import json
import math
import os
import queue
import select
import signal
import socket
import threading
import time
import uuid
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socketserver import ThreadingUnixStreamServer
from types import SimpleNamespace
from typing import Any

from simulated_kv import SHAPES, CudaCache, HostCache, Layout, ReleasedBlocks, Span, token_values

from starling.connector.client import NodeClient
from starling.connector.state import EngineState
from starling.vllm.groups import CacheGroup
from starling.vllm.layout import describe_groups
from starling.vllm.scheduler import ConnectorScheduler, LoadResults

# A request decodes in every other step.
STEP_SECONDS = 0.0025
# A sequence of up to this size is checked whole for every token. In a larger one, each byte is
# checked once.
MAX_RECHECKED_BYTES = 1 << 20
FIRST_SELF_CHECK_SEQUENCE = 1 << 62

STATS = [
    "loads_total",
    "failed_loads_total",
    # In loads that the node reported as successful.
    "wrong_loaded_bytes_total",
    "wrong_tokens_total",
    # From the submission of the latest successful load until its reply.
    "last_load_seconds",
    "last_load_end_timestamp_seconds",
    "held_steps_total",
]


@dataclass(eq=False)
class Block:
    block_id: int
    ref_cnt: int = 0
    prefix_hash: int | None = None
    is_null: bool = False


@dataclass
class WindowPage:
    """A block's page in a sliding-window table. It shares the block's references."""

    block: Block
    block_id: int
    is_null: bool = False
    block_hash_num_tokens: None = None

    @property
    def ref_cnt(self) -> int:
        return self.block.ref_cnt


def block_of(page: Block | WindowPage) -> Block:
    return page.block if isinstance(page, WindowPage) else page


class Request:
    def __init__(self, body: Any, connection: socket.socket) -> None:
        self.request_id = uuid.uuid4().hex
        self.connection = connection
        self.kv_transfer_params = body.get("kv_transfer_params")
        self.cache_salt = body.get("cache_salt")
        self.lora_request = None
        self.all_token_ids = list(body["prompt"])
        self.num_prompt_tokens = self.num_tokens
        self.max_length = self.num_tokens + body["max_tokens"]
        self.num_computed_tokens = 0
        self.num_in_flight_tokens = 0
        self.num_local_tokens = 0
        self.num_cached_tokens: int | None = None
        self.blocks: list[Block] = []
        self.is_loading = False
        self.load_started_at = 0.0
        # The true KV bytes of each token, computed on demand.
        self.values: list[bytes] = []
        # The length of the prefix in `blocks` that is known to be correct.
        self.num_checked_tokens = 0
        # None follows an abort.
        self.output: queue.Queue[int | None] = queue.Queue()

    @property
    def num_tokens(self) -> int:
        return len(self.all_token_ids)

    @property
    def is_self_check(self) -> bool:
        """The node's self-check loads wrong blocks on purpose, so `STATS` leave it out."""
        params = self.kv_transfer_params or {}
        return params.get("starling", {}).get("sequence", 0) >= FIRST_SELF_CHECK_SEQUENCE

    def prefix_hash(self, num_tokens: int) -> int:
        return hash((self.cache_salt, *self.all_token_ids[:num_tokens]))


@dataclass
class Chunk:
    """The part of a step that belongs to one request. It holds a reference to `blocks`."""

    request: Request
    positions: range
    blocks: list[Block]


class BlockPool:
    def __init__(self, num_blocks: int, block_size: int, released: ReleasedBlocks | None) -> None:
        self.num_gpu_blocks = num_blocks
        self.block_size = block_size
        self.released = released
        # In eviction order. Block 0 is vLLM's null block.
        self.free = dict.fromkeys(map(Block, range(1, num_blocks)))
        self.cached: dict[int | None, Block] = {}

    def touch(self, blocks: Iterable[Block]) -> None:
        for block in map(block_of, blocks):
            block.ref_cnt += 1
            self.free.pop(block, None)

    def free_blocks(self, blocks: Iterable[Block]) -> None:
        for block in map(block_of, blocks):
            assert block.ref_cnt > 0
            block.ref_cnt -= 1
            if block.ref_cnt == 0:
                self.free[block] = None
                if self.released and self.cached.get(block.prefix_hash) is not block:
                    self.released.poison(block.block_id)

    def find_prefix(self, request: Request) -> list[Block]:
        hashes = map(
            request.prefix_hash, range(self.block_size, request.num_tokens, self.block_size)
        )
        return [self.cached[key] for key in itertools.takewhile(self.cached.__contains__, hashes)]

    def allocate(self, request: Request, hits: list[Block]) -> bool:
        """Gives the request `hits`, and new blocks for the rest of its tokens, if they all fit."""
        num_new = math.ceil(request.num_tokens / self.block_size) - len(request.blocks) - len(hits)
        new = list(itertools.islice((block for block in self.free if block not in hits), num_new))
        if len(new) < num_new:
            return False

        for block in new:
            if self.cached.get(block.prefix_hash) is block:
                del self.cached[block.prefix_hash]
            block.prefix_hash = None
            if self.released:
                self.released.reuse(block.block_id)
        self.touch(hits + new)
        request.blocks += hits + new
        return True

    def cache_full_blocks(self, request: Request, num_tokens: int) -> None:
        for index, block in enumerate(request.blocks[: num_tokens // self.block_size]):
            if block.prefix_hash is None:
                block.prefix_hash = request.prefix_hash((index + 1) * self.block_size)
                self.cached.setdefault(block.prefix_hash, block)

    def release(self, request: Request) -> None:
        self.free_blocks(reversed(request.blocks))
        request.blocks = []
        request.num_computed_tokens = 0
        request.num_checked_tokens = 0


class Model:
    """Writes and checks the KV bytes of requests."""

    def __init__(self, layout: Layout, cache: HostCache | CudaCache, window: CacheGroup) -> None:
        self._window = window
        self._shape = layout.shape
        self._ranks = cache.ranks
        self._token_bytes = layout.num_ranks * layout.rank_bytes // layout.num_blocks
        self._token_bytes //= layout.shape.block_size

    def spans(self, request: Request, blocks: list[Block], positions: range) -> Iterator[Span]:
        values = request.values
        for token in request.all_token_ids[len(values) : positions.stop]:
            values.append(
                token_values(values[-1] if values else b"", token, self._shape.head_bytes)
            )

        window = self._window.needed_blocks(positions.stop)
        start = positions.start
        while start < positions.stop:
            index, slot = divmod(start, self._shape.block_size)
            stop = min(positions.stop, (index + 1) * self._shape.block_size)
            yield Span(blocks[index].block_id, slot, b"".join(values[start:stop]), index in window)
            start = stop

    def count_wrong_bytes(self, request: Request, positions: range) -> int:
        spans = self.spans(request, request.blocks, positions)
        num_wrong = sum(rank.count_wrong_bytes(span) for span in spans for rank in self._ranks)
        if num_wrong == 0 and positions.start <= request.num_checked_tokens:
            request.num_checked_tokens = positions.stop
        return num_wrong

    def sample(self, request: Request) -> tuple[int, int]:
        """Returns the next token and the number of wrong bytes that it is based on."""
        if request.num_tokens * self._token_bytes <= MAX_RECHECKED_BYTES:
            request.num_checked_tokens = 0
        unchecked = range(request.num_checked_tokens, request.num_tokens)
        num_wrong = self.count_wrong_bytes(request, unchecked)

        digest = hashlib.sha256(request.values[request.num_tokens - 1]).digest()
        return 1000 + (int.from_bytes(digest, "little") + bool(num_wrong)) % 20000, num_wrong


class Engine:
    """Also stands in for vLLM's `KVCacheManager`."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.layout = layout = layout_from(arguments)
        self.block_size = layout.shape.block_size
        groups = [CacheGroup("full", self.block_size, reach=1 << 40, tables=[0])]
        if window := arguments.sliding_window:
            groups.append(CacheGroup("sliding_window", self.block_size, window - 1, tables=[1, 2]))

        self.cache = (
            CudaCache(layout, arguments.first_gpu, arguments.late_write_seconds)
            if arguments.device == "cuda"
            else HostCache(layout)
        )
        self.model = Model(layout, self.cache, groups[-1])
        self.released = ReleasedBlocks(self.cache, layout)
        self.block_pool = BlockPool(
            layout.num_blocks,
            self.block_size,
            self.released if arguments.poison_released_blocks else None,
        )

        self.max_model_len = arguments.max_model_len
        self.token_budget = arguments.max_num_batched_tokens
        self.seconds_per_token = arguments.prefill_seconds_per_token
        self.arrivals: queue.Queue[Request] = queue.Queue()
        self.requests: dict[str, Request] = {}
        self.running: list[Request] = []
        self.in_flight: list[Chunk] = []
        self.num_preemptions = 0
        self.prompt_tokens = {"local_compute": 0, "local_cache_hit": 0, "external_kv_transfer": 0}
        self.stats: dict[str, float] = dict.fromkeys(STATS, 0)
        # A step waits while one of its chunks starts at this position.
        self.held_position: int | None = None

        options = arguments.kv_transfer_config["kv_connector_extra_config"]
        cache = {
            "num_blocks": layout.num_blocks,
            "format": os.environ.get("NUMERICS"),
            "ranks": self.cache.handles,
            "groups": describe_groups(groups, [layout.layers] * layout.num_ranks)[0],
        }
        state = EngineState({"hub_commit": "test/simulated@0"}, {})
        hello = {"engine": {"cache": cache}, "state": state.report}
        client = NodeClient(options["socket"], lambda: hello, self.cache.fds)
        self.connector = ConnectorScheduler(client, state, self, groups, options["timeout_seconds"])

    def get_blocks(self, request_id: str) -> SimpleNamespace:
        blocks = self.requests[request_id].blocks
        windows = [
            [WindowPage(block, self.layout.page_id(block.block_id, table)) for block in blocks]
            for table in range(1, self.layout.num_tables)
        ]
        return SimpleNamespace(blocks=[blocks, *windows])

    def step(self) -> None:
        while not self.arrivals.empty():
            request = self.arrivals.get()
            self.requests[request.request_id] = request
            self.connector.add_request(request)
        for request in list(self.requests.values()):
            if select.select([request.connection], [], [], 0)[0]:
                self._finish(request)
                request.output.put(None)

        batch = self._schedule()
        scheduled = {chunk.request.request_id: len(chunk.positions) for chunk in batch}
        step_in_flight = self.connector.step_number
        self._finish_loads(self.connector.step(scheduled))
        for chunk in batch:
            chunk.request.num_computed_tokens += len(chunk.positions)
            chunk.request.num_in_flight_tokens += len(chunk.positions)

        self._execute(self.in_flight, step_in_flight)
        self.in_flight = batch

    def _schedule(self) -> list[Chunk]:
        batch = []
        budget = self.token_budget
        waiting = [each for each in self.requests.values() if each not in self.running]
        for request in self.running + waiting:
            if budget == 0:
                break
            if request in waiting and not self._admit(request):
                continue
            if not self.block_pool.allocate(request, []):
                self._preempt(self.running[-1])
                break

            start = request.num_computed_tokens
            if positions := range(start, min(request.num_tokens, start + budget)):
                self.block_pool.cache_full_blocks(request, positions.stop)
                self.block_pool.touch(request.blocks)
                batch.append(Chunk(request, positions, list(request.blocks)))
                budget -= len(positions)
        return batch

    def _admit(self, request: Request) -> bool:
        """Starts the request or its load. Returns whether the request is running."""
        if request.is_loading:
            return False

        num_external = 0
        if not request.blocks:
            # The pool does not track which blocks have their sliding-window pages.
            hits = self.block_pool.find_prefix(request) if self.layout.num_tables == 1 else []
            request.num_local_tokens = len(hits) * self.block_size
            num_external = self.connector.count_loadable_tokens(request, request.num_local_tokens)
            if num_external is None or not self.block_pool.allocate(request, hits):
                return False
        self.connector.on_blocks_allocated(request, num_external)
        request.num_computed_tokens = request.num_computed_tokens or (
            request.num_local_tokens + num_external
        )
        if num_external:
            request.is_loading = True
            request.load_started_at = time.monotonic()
            return False

        self.running.append(request)
        if request.num_cached_tokens is None:
            request.num_cached_tokens = cached = request.num_computed_tokens
            self.prompt_tokens["local_cache_hit"] += request.num_local_tokens
            self.prompt_tokens["external_kv_transfer"] += cached - request.num_local_tokens
            self.prompt_tokens["local_compute"] += request.num_tokens - cached
        return True

    def _preempt(self, request: Request) -> None:
        if not request.num_in_flight_tokens and not self.connector.will_free_blocks:
            self.running.remove(request)
            self.block_pool.release(request)
            self.num_preemptions += 1

    def _finish_loads(self, loads: LoadResults) -> None:
        for request in filter(None, map(self.requests.get, loads.finished_requests)):
            if name := os.environ.get("SIGNAL_ON_LOAD"):
                signal.raise_signal(signal.Signals[name])

            request.is_loading = False
            if request.request_id in loads.failed_requests:
                self.block_pool.release(request)
                self.stats["failed_loads_total"] += not request.is_self_check
            elif not request.is_self_check:
                self._check_load(request)

    def _check_load(self, request: Request) -> None:
        self.stats["last_load_seconds"] = time.monotonic() - request.load_started_at
        self.stats["last_load_end_timestamp_seconds"] = time.time()

        loaded = range(request.num_local_tokens, request.num_computed_tokens)
        self.stats["wrong_loaded_bytes_total"] += self.model.count_wrong_bytes(request, loaded)
        self.stats["loads_total"] += 1

    def _execute(self, batch: list[Chunk], step: int) -> None:
        num_prompt_tokens = sum(len(chunk.positions) - 1 for chunk in batch)
        seconds = STEP_SECONDS + num_prompt_tokens * self.seconds_per_token
        spans = [
            span
            for chunk in batch
            for span in self.model.spans(chunk.request, chunk.blocks, chunk.positions)
        ]
        starts = {chunk.positions.start for chunk in batch}
        self.stats["held_steps_total"] += self.held_position in starts
        while self.held_position in starts:
            time.sleep(STEP_SECONDS)
        self.cache.run_step(step, spans, seconds, samples=any(map(self._is_sampled, batch)))

        for chunk in batch:
            request = chunk.request
            self.block_pool.free_blocks(reversed(chunk.blocks))
            request.num_in_flight_tokens -= len(chunk.positions)
            if self._is_sampled(chunk):
                self._sample(request)
                if request.num_tokens == request.max_length:
                    self._finish(request)
                request.output.put(request.all_token_ids[-1])

    def _is_sampled(self, chunk: Chunk) -> bool:
        return chunk.request in self.running and chunk.positions.stop == chunk.request.num_tokens

    def _sample(self, request: Request) -> None:
        token, num_wrong_bytes = self.model.sample(request)
        self.stats["wrong_tokens_total"] += num_wrong_bytes > 0 and not request.is_self_check
        request.all_token_ids.append(token)

    def _finish(self, request: Request) -> None:
        self.connector.finish_request(request)
        self.block_pool.release(request)
        del self.requests[request.request_id]
        if request in self.running:
            self.running.remove(request)

    def metrics(self) -> Iterator[str]:
        num_blocks = self.block_pool.num_gpu_blocks
        labels = f'block_size="{self.block_size}",num_gpu_blocks="{num_blocks}"'
        yield f"vllm:cache_config_info{{{labels}}} 1"
        yield f"vllm:kv_cache_usage_perc {1 - len(self.block_pool.free) / (num_blocks - 1)}"
        yield f"vllm:num_requests_running {len(self.requests)}"
        yield f"vllm:num_preemptions_total {self.num_preemptions}"
        for source, count in self.prompt_tokens.items():
            yield f'vllm:prompt_tokens_by_source_total{{source="{source}"}} {count}'
        for name, value in self.stats.items():
            yield f"simulated:{name} {value}"
        yield f"simulated:blocks_written_after_release_total {self.released.num_overwritten}"


class Handler(BaseHTTPRequestHandler):
    engine: Engine

    def log_message(self, *_: Any) -> None:
        pass

    def do_GET(self) -> None:
        model = {"id": "smol", "owned_by": "vllm", "max_model_len": self.engine.max_model_len}
        models = json.dumps({"data": [model]})
        body = "\n".join(self.engine.metrics()) if self.path == "/metrics" else models
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body.encode())

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if self.path == "/hold_step":
            self.engine.held_position = body["position"]
        self.send_response(200)
        self.end_headers()
        if self.path == "/reset_prefix_cache":
            self.engine.block_pool.cached = {}
        if self.path == "/check_released_blocks":
            self.engine.released.check_all()
        if self.path != "/v1/completions":
            return

        request = Request(body, self.connection)
        self.engine.arrivals.put(request)
        for remaining in reversed(range(body["max_tokens"])):
            if (token := request.output.get()) is None:
                return
            logprob = -token / 8
            top = {f"token_id:{token}": logprob}
            choice = {
                "token_ids": [token],
                "logprobs": {"token_logprobs": [logprob], "top_logprobs": [top]},
                "finish_reason": None if remaining else "length",
            }
            usage = {"prompt_tokens_details": {"cached_tokens": request.num_cached_tokens}}
            self._send_event(json.dumps({"choices": [choice], "usage": usage}))
        self._send_event("[DONE]")

    def _send_event(self, data: str) -> None:
        """The engine notices a disconnect, and needs the socket to stay open until then."""
        with contextlib.suppress(OSError):
            self.wfile.write(f"data: {data}\n\n".encode())


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    add = parser.add_argument
    add("--host")
    add("--port", type=int)
    add("--uds")
    add("--kv-transfer-config", type=json.loads)
    add("--kv-events-config", help="ignored")
    add("--enable-prompt-tokens-details", action="store_true", help="always on")
    add("--num-gpu-blocks-override", type=int, help="default: two longest sequences, at least 256")
    add("--max-num-batched-tokens", type=int, default=512)
    add("--max-model-len", type=int, default=2048)
    add("--prefill-seconds-per-token", type=float, default=0.0005)

    add("--tensor-parallel-size", type=int, default=2)
    add("--kv-layout", choices=["layer-major", "block-major"], default="layer-major")
    add("--kv-shape", choices=SHAPES, default="tiny")
    for flag in ("--num-layers", "--num-kv-heads", "--head-bytes", "--block-size"):
        add(flag, type=int, help="overrides --kv-shape")
    add("--sliding-window", type=int, help="for two layers in three; turns off the prefix cache")

    add("--device", choices=["cpu", "cuda"], default="cpu", help="cuda needs the driver emulator")
    add("--first-gpu", type=int, default=0, help="the ordinal of rank 0's GPU")
    add("--late-write-seconds", type=float, default=0, help="for GPU steps that sample no token")
    add(
        "--poison-released-blocks",
        action="store_true",
        help="detect writes to free uncached blocks, on reuse and on POST /check_released_blocks",
    )
    return parser.parse_args()


def layout_from(arguments: argparse.Namespace) -> Layout:
    preset = SHAPES[arguments.kv_shape]
    overrides = {name: value for name in vars(preset) if (value := getattr(arguments, name))}
    shape = dataclasses.replace(preset, **overrides)

    # The connector loads a prompt only if the pool also has room to recompute it.
    default_blocks = max(256, 2 * math.ceil(arguments.max_model_len / shape.block_size) + 2)
    return Layout(
        shape,
        num_ranks=arguments.tensor_parallel_size,
        num_blocks=arguments.num_gpu_blocks_override or default_blocks,
        is_block_major=arguments.kv_layout == "block-major",
        num_tables=3 if arguments.sliding_window else 1,
    )


def main() -> None:
    arguments = parse_arguments()
    Handler.engine = Engine(arguments)

    kind = ThreadingUnixStreamServer if arguments.uds else ThreadingHTTPServer
    kind.request_queue_size = 128
    server = kind(arguments.uds or (arguments.host, arguments.port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    while True:
        Handler.engine.step()


if __name__ == "__main__":
    main()
