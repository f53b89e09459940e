"""Mock vLLM servers that run on the wall clock and share no code with any router.

A step takes `step_ms + prefill_ms * prompt tokens + decode_ms * running sequences`. The scheduler follows vLLM's:
running sequences first, then chunked prefill in arrival order, admitted only while KV blocks are available. Instead
of preempting, it reserves the blocks of the output on admission.
"""

import asyncio
import collections
import contextlib
import json
import logging
import math
import time
from dataclasses import dataclass, field

import msgpack
import orjson
import uvloop
import zmq
from aiohttp import web

MODEL = "mock"
BLOCK_SIZE = 32
MAX_MODEL_LEN = 65_536
MAX_NUM_BATCHED_TOKENS = 2_048
OUTPUT_WORD = "and"

PROMPT_TOKENS = "vllm:prefix_cache_queries_total"
CACHED_TOKENS = "vllm:prefix_cache_hits_total"


@dataclass(frozen=True)
class EngineConfig:
    http_port: int
    events_port: int
    num_blocks: int
    slowdown: float
    step_ms: float = 10
    prefill_ms: float = 0.05
    decode_ms: float = 0.15

    @property
    def url(self):
        return f"http://127.0.0.1:{self.http_port}"

    @property
    def events_url(self):
        return f"tcp://127.0.0.1:{self.events_port}"


@dataclass(eq=False)
class Request:
    prompt: list
    max_tokens: int
    response: web.StreamResponse
    finished: asyncio.Event = field(default_factory=asyncio.Event)
    block_hashes: list = field(default_factory=list)
    num_pinned_blocks: int = 0
    num_cached_tokens: int = 0
    num_computed_tokens: int = 0
    num_output_tokens: int = 0

    @property
    def num_output_blocks(self):
        return math.ceil((len(self.prompt) + self.max_tokens) / BLOCK_SIZE) - len(self.block_hashes)


def completion_body(prompt, max_tokens):
    return {"model": MODEL, "prompt": prompt, "max_tokens": max_tokens, "stream": True}


def hash_blocks(tokens):
    hashes = []
    for end in range(BLOCK_SIZE, len(tokens) + 1, BLOCK_SIZE):
        hashes.append(hash((hashes[-1] if hashes else None, tuple(tokens[end - BLOCK_SIZE : end]))) % 2**63)
    return hashes


class BlockPool:
    """Prompt blocks, which are reference-counted while in use and evicted in LRU order afterwards."""

    def __init__(self, num_blocks, events_port):
        self.num_blocks = num_blocks
        self.num_allocated = 0
        self.ref_counts = collections.Counter()
        self.evictable = collections.OrderedDict()
        self.num_batches = 0
        self.publisher = zmq.Context.instance().socket(zmq.PUB)
        self.publisher.bind(f"tcp://127.0.0.1:{events_port}")

    @property
    def num_used(self):
        return self.num_allocated + len(self.ref_counts)

    def cached_blocks(self, hashes):
        for index, block in enumerate(hashes):
            if block not in self.ref_counts and block not in self.evictable:
                return index
        return len(hashes)

    def try_allocate(self, request):
        """Pins the cached prefix and allocates the other blocks, or returns False if they do not fit."""
        hashes = request.block_hashes
        num_needed = sum(block not in self.ref_counts for block in hashes) + request.num_output_blocks
        if self.num_used + num_needed > self.num_blocks:
            return False
        request.num_pinned_blocks = self.cached_blocks(hashes)
        self._pin(hashes[: request.num_pinned_blocks])
        self.num_allocated += len(hashes) - request.num_pinned_blocks + request.num_output_blocks
        excess = self.num_used + len(self.evictable) - self.num_blocks
        if evicted := [self.evictable.popitem(last=False)[0] for _ in range(excess)]:
            self._publish(type="BlockRemoved", block_hashes=evicted)
        return True

    def commit(self, request):
        hashes = request.block_hashes
        start = self.cached_blocks(hashes)
        self.num_allocated -= len(hashes) - request.num_pinned_blocks
        self._pin(hashes[request.num_pinned_blocks :])
        if start < len(hashes):
            self._publish(
                type="BlockStored",
                block_hashes=hashes[start:],
                parent_block_hash=hashes[start - 1] if start else None,
                token_ids=request.prompt[start * BLOCK_SIZE : len(hashes) * BLOCK_SIZE],
                block_size=BLOCK_SIZE,
                lora_id=None,
            )

    def free(self, request):
        self.num_allocated -= request.num_output_blocks
        # The end of a prompt is evicted first.
        for block in reversed(request.block_hashes):
            self.ref_counts[block] -= 1
            if not self.ref_counts[block]:
                del self.ref_counts[block]
                self.evictable[block] = None

    def _pin(self, hashes):
        self.ref_counts.update(hashes)
        for block in hashes:
            self.evictable.pop(block, None)

    def _publish(self, **event):
        batch = msgpack.packb([time.time(), [{**event, "medium": "GPU"}], 0])
        self.publisher.send_multipart([b"", self.num_batches.to_bytes(8, "big"), batch])
        self.num_batches += 1


def sse_event(**body):
    return f"data: {json.dumps(body)}\n\n".encode()


class MockEngine:
    def __init__(self, config, token_ids):
        self.config = config
        self.token_ids = token_ids
        self.pool = BlockPool(config.num_blocks, config.events_port)
        self.waiting = collections.deque()
        self.running = []
        self.has_work = asyncio.Event()
        self.totals = collections.Counter()
        choice = {"index": 0, "text": f" {OUTPUT_WORD}", "token_ids": [token_ids[OUTPUT_WORD]]}
        self.token_event = sse_event(choices=[{**choice, "finish_reason": None}])
        self.last_token_event = sse_event(choices=[{**choice, "finish_reason": "length"}])

    def schedule_prefills(self):
        """Returns the number of prompt tokens in the next step, and the requests whose prefill it completes."""
        budget = max_tokens = MAX_NUM_BATCHED_TOKENS - len(self.running)
        completed = []
        while self.waiting and budget > 0:
            request = self.waiting[0]
            if request.num_computed_tokens == 0:
                if not self.pool.try_allocate(request):
                    break
                request.num_cached_tokens = min(request.num_pinned_blocks * BLOCK_SIZE, len(request.prompt) - 1)
                request.num_computed_tokens = request.num_cached_tokens
                self.totals.update(prompt_tokens=len(request.prompt), cached_tokens=request.num_cached_tokens)
            chunk = min(budget, len(request.prompt) - request.num_computed_tokens)
            request.num_computed_tokens += chunk
            budget -= chunk
            if request.num_computed_tokens == len(request.prompt):
                completed.append(self.waiting.popleft())
        return max_tokens - budget, completed

    async def run(self):
        config = self.config
        while await self.has_work.wait():
            num_tokens, prefilled = self.schedule_prefills()
            step_ms = config.step_ms + config.prefill_ms * num_tokens + config.decode_ms * len(self.running)
            await asyncio.sleep(config.slowdown * step_ms / 1e3)
            for request in prefilled:
                self.pool.commit(request)
            for request in self.running + prefilled:
                await self.send_token(request)
            self.running = [request for request in self.running + prefilled if not request.finished.is_set()]
            if not self.running and not self.waiting:
                self.has_work.clear()

    async def send_token(self, request):
        request.num_output_tokens += 1
        with contextlib.suppress(ConnectionError):
            if request.num_output_tokens < request.max_tokens:
                return await request.response.write(self.token_event)
            usage = {
                "prompt_tokens": len(request.prompt),
                "completion_tokens": request.num_output_tokens,
                "prompt_tokens_details": {"cached_tokens": request.num_cached_tokens},
            }
            await request.response.write(
                self.last_token_event + sse_event(choices=[], usage=usage) + b"data: [DONE]\n\n"
            )
        self.pool.free(request)
        request.finished.set()

    async def handle_completion(self, http_request):
        body = orjson.loads(await http_request.read())
        prompt = body["prompt"]
        if isinstance(prompt, str):
            prompt = [self.token_ids[word] for word in prompt.split()]
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        await response.prepare(http_request)
        request = Request(prompt, body["max_tokens"], response, block_hashes=hash_blocks(prompt))
        self.waiting.append(request)
        self.has_work.set()
        await request.finished.wait()
        return response

    async def handle_metrics(self, _):
        samples = {
            "vllm:num_requests_running": len(self.running),
            "vllm:num_requests_waiting": len(self.waiting),
            "vllm:kv_cache_usage_perc": self.pool.num_used / self.pool.num_blocks,
            f'vllm:cache_config_info{{block_size="{BLOCK_SIZE}",num_gpu_blocks="{self.pool.num_blocks}"}}': 1,
            PROMPT_TOKENS: self.totals["prompt_tokens"],
            CACHED_TOKENS: self.totals["cached_tokens"],
        }
        return web.Response(text="".join(f"{series} {value}\n" for series, value in samples.items()))

    async def serve(self):
        def static_route(path, **body):
            async def handler(_):
                return web.json_response(body)

            return web.get(path, handler)

        app = web.Application(client_max_size=64 << 20)
        app.add_routes(
            [
                web.post("/v1/completions", self.handle_completion),
                web.get("/metrics", self.handle_metrics),
                static_route("/health"),
                static_route("/version", version="0.32.0"),
                static_route("/v1/models", data=[{"id": MODEL, "owned_by": "vllm", "max_model_len": MAX_MODEL_LEN}]),
            ]
        )
        runner = web.AppRunner(app, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", self.config.http_port).start()
        await self.run()


def serve_engines(configs, token_ids):
    """Runs the engines in this process until it is killed."""
    # sglang-router's gRPC detection would log a parse error per engine.
    logging.getLogger("aiohttp.server").setLevel(logging.CRITICAL)

    async def serve_all():
        await asyncio.gather(*(MockEngine(config, token_ids).serve() for config in configs))

    uvloop.run(serve_all())
