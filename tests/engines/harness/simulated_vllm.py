"""A server that runs the connector's scheduler and client without vLLM or a model.

It has a paged KV cache with two ranks and no prefix cache. Each output token is a hash of all the
sequence's KV bytes, so a single wrong byte changes the output.
"""

import argparse
import fcntl
import hashlib
import itertools
import json
import mmap
import os
import queue
import threading
import time
import uuid
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace
from typing import Any

from starling.vllm.client import NodeClient
from starling.vllm.scheduler import ConnectorScheduler

BLOCK_SIZE = 32
NUM_BLOCKS = 256
NUM_RANKS = 2
NUM_LAYERS = 2
TOKEN_BYTES = 16
PAGE_BYTES = BLOCK_SIZE * TOKEN_BYTES
STEP_SECONDS = 0.005
PREFILL_SECONDS_PER_TOKEN = 0.0005


@dataclass
class Block:
    block_id: int
    ref_count: int = 0


class Request:
    def __init__(self, body: Any) -> None:
        self.request_id = uuid.uuid4().hex
        self.kv_transfer_params = body.get("kv_transfer_params")
        self.all_token_ids = list(body["prompt"])
        self.num_prompt_tokens = self.num_tokens
        self.max_length = self.num_tokens + body["max_tokens"]
        self.num_computed_tokens = 0
        self.num_in_flight_tokens = 0
        self.num_cached_tokens = 0
        self.blocks: list[Block] = []
        self.is_loading = False
        self.is_running = False
        self.output: queue.Queue[int] = queue.Queue()

    @property
    def num_tokens(self) -> int:
        return len(self.all_token_ids)


class Engine:
    """Also stands in for vLLM's `KVCacheManager` and `BlockPool`."""

    def __init__(self, options: Any) -> None:
        self.block_pool = self
        self.num_gpu_blocks = NUM_BLOCKS
        self.blocks = [Block(index) for index in range(NUM_BLOCKS)]
        self.requests: dict[str, Request] = {}
        self.arrivals: queue.Queue[Request] = queue.Queue()
        self.prompt_tokens = {"local_compute": 0, "external_kv_transfer": 0}
        fds = [os.memfd_create("rank", os.MFD_ALLOW_SEALING) for _ in range(NUM_RANKS)]
        for fd in fds:
            os.ftruncate(fd, NUM_LAYERS * NUM_BLOCKS * PAGE_BYTES)
            fcntl.fcntl(fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)
        self.ranks = [mmap.mmap(fd, 0) for fd in fds]
        self.layer_offsets = [layer * NUM_BLOCKS * PAGE_BYTES for layer in range(NUM_LAYERS)]
        pages = [{"offset": offset, "size": PAGE_BYTES} for offset in self.layer_offsets]
        cache = {
            "block_size": BLOCK_SIZE,
            "num_blocks": NUM_BLOCKS,
            "weights": {"hub_commit": "test/simulated@0"},
            "numerics": os.environ.get("NUMERICS"),
            "ranks": [{"memory": "memfd", "pages": pages, "page_format": None}] * NUM_RANKS,
        }
        client = NodeClient(options["socket"], lambda: {"engine": {"cache": cache}}, fds)
        self.connector = ConnectorScheduler(client, self, BLOCK_SIZE, options["timeout_seconds"])

    def get_blocks(self, request_id: str) -> SimpleNamespace:
        return SimpleNamespace(blocks=[self.requests[request_id].blocks])

    def touch(self, blocks: Iterable[Block]) -> None:
        for block in blocks:
            block.ref_count += 1

    def free_blocks(self, blocks: Iterable[Block]) -> None:
        for block in blocks:
            assert block.ref_count > 0
            block.ref_count -= 1

    def step(self) -> None:
        while not self.arrivals.empty():
            request = self.arrivals.get()
            self.requests[request.request_id] = request
            self.connector.add_request(request)
        loads = self.connector.step()
        for request in map(self.requests.__getitem__, loads.finished_requests):
            request.is_loading = False
            if request.request_id in loads.failed_requests:
                self.free_blocks(request.blocks)
                request.blocks = []
            valid = [block.block_id not in loads.invalid_blocks for block in request.blocks]
            num_valid = sum(itertools.takewhile(bool, valid)) * BLOCK_SIZE
            request.num_computed_tokens = min(request.num_computed_tokens, num_valid)
        for request in list(self.requests.values()):
            if not request.is_loading and not request.is_running:
                self._schedule(request)
            if request.is_running:
                self._generate(request)

    def _schedule(self, request: Request) -> None:
        num_external = self.connector.count_loadable_tokens(request, 0)
        if num_external is None:
            return
        self._allocate(request, num_external)
        self.connector.on_blocks_allocated(request, num_external)
        if num_external:
            request.is_loading = True
            request.num_computed_tokens = num_external
            return
        request.is_running = True
        request.num_cached_tokens = request.num_computed_tokens
        num_uncached = request.num_tokens - request.num_cached_tokens
        self.prompt_tokens["external_kv_transfer"] += request.num_cached_tokens
        self.prompt_tokens["local_compute"] += num_uncached
        time.sleep(num_uncached * PREFILL_SECONDS_PER_TOKEN)

    def _allocate(self, request: Request, num_tokens: int) -> None:
        while len(request.blocks) * BLOCK_SIZE < num_tokens:
            request.blocks.append(next(block for block in self.blocks if block.ref_count == 0))
            self.touch(request.blocks[-1:])

    def _pages(self, block: Block) -> Iterator[memoryview]:
        for rank, offset in itertools.product(self.ranks, self.layer_offsets):
            yield memoryview(rank)[offset + block.block_id * PAGE_BYTES :][:PAGE_BYTES]

    def _generate(self, request: Request) -> None:
        self._allocate(request, request.num_tokens)
        for position in range(request.num_computed_tokens, request.num_tokens):
            start = position % BLOCK_SIZE * TOKEN_BYTES
            for index, page in enumerate(self._pages(request.blocks[position // BLOCK_SIZE])):
                key = f"{index} {position} {request.all_token_ids[position]}".encode()
                page[start : start + TOKEN_BYTES] = hashlib.shake_128(key).digest(TOKEN_BYTES)
        request.num_computed_tokens = request.num_tokens
        digest = hashlib.sha256()
        for index, block in enumerate(request.blocks):
            for page in self._pages(block):
                digest.update(page[: (request.num_tokens - index * BLOCK_SIZE) * TOKEN_BYTES])
        request.all_token_ids.append(1000 + int(digest.hexdigest(), 16) % 20000)
        request.output.put(request.all_token_ids[-1])
        if request.num_tokens >= request.max_length:
            self.connector.finish_request(request)
            self.free_blocks(self.requests.pop(request.request_id).blocks)

    def metrics(self) -> Iterator[str]:
        used = sum(block.ref_count > 0 for block in self.blocks)
        yield f'vllm:cache_config_info{{block_size="{BLOCK_SIZE}",num_gpu_blocks="{NUM_BLOCKS}"}} 1'
        yield f"vllm:kv_cache_usage_perc {used / NUM_BLOCKS}"
        yield f"vllm:num_requests_running {len(self.requests)}"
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
        if self.path != "/v1/completions":
            return
        request = Request(body)
        self.engine.arrivals.put(request)
        try:
            for remaining in reversed(range(body["max_tokens"])):
                token = request.output.get()
                choice = {
                    "token_ids": [token],
                    "logprobs": {"token_logprobs": [-token / 8]},
                    "finish_reason": None if remaining else "length",
                }
                usage = {"prompt_tokens_details": {"cached_tokens": request.num_cached_tokens}}
                event = json.dumps({"choices": [choice], "usage": usage})
                self.wfile.write(f"data: {event}\n\n".encode())
            self.wfile.write(b"data: [DONE]\n\n")
        except OSError:
            request.max_length = 0


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--host")
    parser.add_argument("--port", type=int)
    parser.add_argument("--kv-transfer-config", type=json.loads)
    arguments = parser.parse_args()
    Handler.engine = Engine(arguments.kv_transfer_config["kv_connector_extra_config"])
    ThreadingHTTPServer.request_queue_size = 128
    server = ThreadingHTTPServer((arguments.host, arguments.port), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    while True:
        Handler.engine.step()
        time.sleep(STEP_SECONDS)


if __name__ == "__main__":
    main()
