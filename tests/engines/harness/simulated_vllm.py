"""A server that runs the connector's scheduler and client without vLLM or a model.

It has a paged KV cache with two ranks. Each output token is a hash of all the sequence's KV bytes,
so a single wrong byte changes the output.

The scheduler follows vLLM's wherever the connector could be misled. Blocks enter the prefix cache
and tokens count as computed when a step is scheduled, but the step writes them only after the next
one has been scheduled. Freed blocks keep their bytes. Prefills are chunked, requests are aborted
when their client disconnects, and the newest request is preempted when blocks run out.
"""

import argparse
import contextlib
import fcntl
import hashlib
import itertools
import json
import math
import mmap
import os
import queue
import select
import socket
import threading
import time
import uuid
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from typing import Any

from starling.vllm.client import NodeClient
from starling.vllm.groups import CacheGroup
from starling.vllm.layout import Layer, PageFormat, describe_groups
from starling.vllm.scheduler import ConnectorScheduler, LoadResults

BLOCK_SIZE = 32
NUM_RANKS = 2
NUM_LAYERS = 2
TOKEN_BYTES = 16
PAGE_BYTES = BLOCK_SIZE * TOKEN_BYTES
# A request decodes in every other step.
STEP_SECONDS = 0.0025
SECONDS_PER_TOKEN = 0.0005


@dataclass(eq=False)
class Block:
    block_id: int
    ref_cnt: int = 0
    prefix_hash: int | None = None
    is_null: bool = False


class Request:
    def __init__(self, body: Any, connection: socket.socket) -> None:
        self.request_id = uuid.uuid4().hex
        self.connection = connection
        self.kv_transfer_params = body.get("kv_transfer_params")
        self.cache_salt = body.get("cache_salt")
        self.all_token_ids = list(body["prompt"])
        self.num_prompt_tokens = self.num_tokens
        self.max_length = self.num_tokens + body["max_tokens"]
        self.num_computed_tokens = 0
        self.num_in_flight_tokens = 0
        self.num_local_tokens = 0
        self.num_cached_tokens: int | None = None
        self.blocks: list[Block] = []
        self.is_loading = False
        # None follows an abort.
        self.output: queue.Queue[int | None] = queue.Queue()

    @property
    def num_tokens(self) -> int:
        return len(self.all_token_ids)

    def prefix_hash(self, block_index: int) -> int:
        return hash((self.cache_salt, *self.all_token_ids[: (block_index + 1) * BLOCK_SIZE]))


@dataclass
class Chunk:
    """The part of a step that belongs to one request. It holds a reference to `blocks`."""

    request: Request
    positions: range
    blocks: list[Block]


class BlockPool:
    def __init__(self, num_blocks: int) -> None:
        self.num_gpu_blocks = num_blocks
        # In eviction order. Block 0 is vLLM's null block.
        self.free = dict.fromkeys(map(Block, range(1, num_blocks)))
        self.cached: dict[int | None, Block] = {}

    def touch(self, blocks: Iterable[Block]) -> None:
        for block in blocks:
            block.ref_cnt += 1
            self.free.pop(block, None)

    def free_blocks(self, blocks: Iterable[Block]) -> None:
        for block in blocks:
            assert block.ref_cnt > 0
            block.ref_cnt -= 1
            if block.ref_cnt == 0:
                self.free[block] = None

    def find_prefix(self, request: Request) -> list[Block]:
        hashes = map(request.prefix_hash, range((request.num_tokens - 1) // BLOCK_SIZE))
        return [self.cached[key] for key in itertools.takewhile(self.cached.__contains__, hashes)]

    def allocate(self, request: Request, hits: list[Block]) -> bool:
        """Gives the request `hits`, and new blocks for the rest of its tokens, if they all fit."""
        num_new = math.ceil(request.num_tokens / BLOCK_SIZE) - len(request.blocks) - len(hits)
        new = list(itertools.islice((block for block in self.free if block not in hits), num_new))
        if len(new) < num_new:
            return False

        for block in new:
            if self.cached.get(block.prefix_hash) is block:
                del self.cached[block.prefix_hash]
            block.prefix_hash = None
        self.touch(hits + new)
        request.blocks += hits + new
        return True

    def cache_full_blocks(self, request: Request, num_tokens: int) -> None:
        for index, block in enumerate(request.blocks[: num_tokens // BLOCK_SIZE]):
            if block.prefix_hash is None:
                block.prefix_hash = request.prefix_hash(index)
                self.cached.setdefault(block.prefix_hash, block)

    def release(self, request: Request) -> None:
        self.free_blocks(reversed(request.blocks))
        request.blocks = []
        request.num_computed_tokens = 0


class KvMemory:
    def __init__(self, num_blocks: int) -> None:
        self.fds = [os.memfd_create("rank", os.MFD_ALLOW_SEALING) for _ in range(NUM_RANKS)]
        for fd in self.fds:
            os.ftruncate(fd, NUM_LAYERS * num_blocks * PAGE_BYTES)
            fcntl.fcntl(fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)
        self.ranks = [mmap.mmap(fd, 0) for fd in self.fds]
        self.layer_offsets = [layer * num_blocks * PAGE_BYTES for layer in range(NUM_LAYERS)]

    def write(self, chunk: Chunk) -> None:
        for position in chunk.positions:
            start = position % BLOCK_SIZE * TOKEN_BYTES
            for index, page in enumerate(self._pages(chunk.blocks[position // BLOCK_SIZE])):
                key = f"{index} {position} {chunk.request.all_token_ids[position]}".encode()
                page[start : start + TOKEN_BYTES] = hashlib.shake_128(key).digest(TOKEN_BYTES)

    def sample(self, request: Request) -> int:
        digest = hashlib.sha256()
        for index, block in enumerate(request.blocks):
            for page in self._pages(block):
                digest.update(page[: (request.num_tokens - index * BLOCK_SIZE) * TOKEN_BYTES])
        return 1000 + int(digest.hexdigest(), 16) % 20000

    def _pages(self, block: Block) -> Iterator[memoryview]:
        for rank, offset in itertools.product(self.ranks, self.layer_offsets):
            yield memoryview(rank)[offset + block.block_id * PAGE_BYTES :][:PAGE_BYTES]


class Engine:
    """Also stands in for vLLM's `KVCacheManager`."""

    def __init__(self, options: Any, num_blocks: int, token_budget: int) -> None:
        self.block_pool = BlockPool(num_blocks)
        self.memory = KvMemory(num_blocks)
        self.token_budget = token_budget
        self.arrivals: queue.Queue[Request] = queue.Queue()
        self.requests: dict[str, Request] = {}
        self.running: list[Request] = []
        self.in_flight: list[Chunk] = []
        self.num_preemptions = 0
        self.prompt_tokens = {"local_compute": 0, "local_cache_hit": 0, "external_kv_transfer": 0}

        groups = [CacheGroup("full", BLOCK_SIZE, reach=1 << 40, tables=[0])]
        page = PageFormat([(0, PAGE_BYTES)], NUM_RANKS, [])
        layers = [Layer(str(at), 0, at, PAGE_BYTES, page) for at in self.memory.layer_offsets]
        cache = {
            "num_blocks": num_blocks,
            "weights": {"hub_commit": "test/simulated@0"},
            "format": os.environ.get("NUMERICS"),
            "ranks": ["memfd"] * NUM_RANKS,
            "groups": describe_groups(groups, [layers] * NUM_RANKS)[0],
        }
        hello = {"engine": {"cache": cache}}
        client = NodeClient(options["socket"], lambda: hello, self.memory.fds)
        self.connector = ConnectorScheduler(client, self, groups, options["timeout_seconds"])

    def get_blocks(self, request_id: str) -> SimpleNamespace:
        return SimpleNamespace(blocks=[self.requests[request_id].blocks])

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
        self._finish_loads(self.connector.step(scheduled))
        for chunk in batch:
            chunk.request.num_computed_tokens += len(chunk.positions)
            chunk.request.num_in_flight_tokens += len(chunk.positions)

        self._execute(self.in_flight)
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
            hits = self.block_pool.find_prefix(request)
            request.num_local_tokens = len(hits) * BLOCK_SIZE
            num_external = self.connector.count_loadable_tokens(request, request.num_local_tokens)
            if num_external is None or not self.block_pool.allocate(request, hits):
                return False
        self.connector.on_blocks_allocated(request, num_external)
        request.num_computed_tokens = request.num_computed_tokens or (
            request.num_local_tokens + num_external
        )
        if num_external:
            request.is_loading = True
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
            request.is_loading = False
            if request.request_id in loads.failed_requests:
                self.block_pool.release(request)

    def _execute(self, batch: list[Chunk]) -> None:
        num_prompt_tokens = sum(len(chunk.positions) - 1 for chunk in batch)
        time.sleep(STEP_SECONDS + num_prompt_tokens * SECONDS_PER_TOKEN)

        for chunk in batch:
            request = chunk.request
            self.memory.write(chunk)
            self.block_pool.free_blocks(reversed(chunk.blocks))
            request.num_in_flight_tokens -= len(chunk.positions)
            if request in self.running and chunk.positions.stop == request.num_tokens:
                request.all_token_ids.append(self.memory.sample(request))
                if request.num_tokens == request.max_length:
                    self._finish(request)
                request.output.put(request.all_token_ids[-1])

    def _finish(self, request: Request) -> None:
        self.connector.finish_request(request)
        self.block_pool.release(request)
        del self.requests[request.request_id]
        if request in self.running:
            self.running.remove(request)

    def metrics(self) -> Iterator[str]:
        num_blocks = self.block_pool.num_gpu_blocks
        yield f'vllm:cache_config_info{{block_size="{BLOCK_SIZE}",num_gpu_blocks="{num_blocks}"}} 1'
        yield f"vllm:kv_cache_usage_perc {1 - len(self.block_pool.free) / (num_blocks - 1)}"
        yield f"vllm:num_requests_running {len(self.requests)}"
        yield f"vllm:num_preemptions_total {self.num_preemptions}"
        for source, count in self.prompt_tokens.items():
            yield f'vllm:prompt_tokens_by_source_total{{source="{source}"}} {count}'


class Handler(BaseHTTPRequestHandler):
    engine: Engine

    def log_message(self, *_: Any) -> None:
        pass

    def do_GET(self) -> None:
        models = json.dumps({"data": [{"id": "smol", "owned_by": "vllm", "max_model_len": 2048}]})
        body = "\n".join(self.engine.metrics()) if self.path == "/metrics" else models
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body.encode())

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.send_response(200)
        self.end_headers()
        if self.path == "/reset_prefix_cache":
            self.engine.block_pool.cached = {}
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


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--host")
    parser.add_argument("--port", type=int)
    parser.add_argument("--kv-transfer-config", type=json.loads)
    parser.add_argument("--num-gpu-blocks-override", type=int, default=256)
    parser.add_argument("--max-num-batched-tokens", type=int, default=512)
    arguments = parser.parse_args()

    Handler.engine = Engine(
        arguments.kv_transfer_config["kv_connector_extra_config"],
        arguments.num_gpu_blocks_override,
        arguments.max_num_batched_tokens,
    )
    ThreadingHTTPServer.request_queue_size = 128
    server = ThreadingHTTPServer((arguments.host, arguments.port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    while True:
        Handler.engine.step()


if __name__ == "__main__":
    main()
