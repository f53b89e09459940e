"""Streams completions from a router that fronts timed vLLM servers."""

import asyncio
import random
import re
import time
from typing import NamedTuple

import aiohttp

from routers.timed_vllm import spec

OUTPUT_TOKEN = f" {spec.OUTPUT_WORD}".encode()


class Outcome(NamedTuple):
    e2e_seconds: float
    ttft_seconds: float | None = None
    error: str | None = None
    # Known only if the request asks for its usage.
    cached_tokens: int = 0


def connect(timeout_seconds):
    timeout = aiohttp.ClientTimeout(total=timeout_seconds)
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=timeout)


async def complete(http, url, prompt, max_tokens, headers=None, fields=None):
    """Sends one request, which succeeds only if every token arrives."""
    body = spec.completion_body(prompt, max_tokens) | (fields or {})
    start = time.perf_counter()
    ttft = None
    received = bytearray()

    try:
        async with http.post(f"{url}/v1/completions", json=body, headers=headers) as response:
            async for chunk in response.content.iter_any():
                received += chunk
                if ttft is None and OUTPUT_TOKEN in received:
                    ttft = time.perf_counter() - start
    except (aiohttp.ClientError, asyncio.TimeoutError) as error:
        return Outcome(time.perf_counter() - start, error=repr(error))

    elapsed = time.perf_counter() - start
    if response.ok and received.count(OUTPUT_TOKEN) == max_tokens and b'"length"' in received:
        cached = re.search(rb'"cached_tokens": ?(\d+)', received[-1_000:])
        return Outcome(elapsed, ttft, cached_tokens=int(cached[1]) if cached else 0)
    return Outcome(elapsed, error=f"status {response.status}: {bytes(received[-300:])}")


async def probe(urls, words):
    """Sends a short unique prompt to each URL at once, and returns whether all succeeded."""
    async with connect(timeout_seconds=10) as http:
        requests = [complete(http, url, " ".join(["", *random.choices(words, k=64)]), 8) for url in urls]
        return not any(outcome.error for outcome in await asyncio.gather(*requests))
