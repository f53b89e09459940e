"""An endless batch job, through Starling's Batch API or from clients of a fixed concurrency."""

import asyncio
import json
import random
from argparse import Namespace
from collections.abc import Iterator
from typing import Any

import aiohttp

from routers import client
from routers.timed_vllm import spec

# At real sizes, which are scaled like the agents'.
PROMPT_TOKENS = 16_000
OUTPUT_TOKENS = 512


class Job:
    """Lines whose prompts have nothing in common, so that their order is no advantage."""

    def __init__(self, args: Namespace, http: aiohttp.ClientSession, url: str) -> None:
        self.args = args
        self.http = http
        self.url = url
        self.prompt_tokens = PROMPT_TOKENS // args.sizes.prompt_divisor
        self.output_tokens = OUTPUT_TOKENS // args.sizes.output_divisor

    def prompts(self) -> Iterator[str]:
        rng = random.Random(0)
        words = sorted(self.args.token_ids)
        while True:
            yield " ".join(["", *rng.choices(words, k=self.prompt_tokens)])

    def tokens_per_line(self) -> int:
        return int(self.prompt_tokens + self.output_tokens * self.args.sizes.stride)

    async def run(self) -> None:
        """The base class sends nothing."""

    async def count_lines(self) -> int:
        return 0


class ApiJob(Job):
    batch_id = ""

    async def call(self, method: str, path: str, **options: Any) -> Any:
        url = f"{self.url}/v1/{path}"
        async with self.http.request(method, url, raise_for_status=True, **options) as response:
            return await response.json()

    def write_file(self) -> str:
        """Has more lines than the engines could prefill during the run."""
        args = self.args
        line_seconds = self.prompt_tokens * args.sizes.engine_timing().prefill_token_ms / 1e3
        num_lines = int(args.engines * (args.warm_up + args.seconds) / line_seconds)

        lines = []
        for number, prompt in zip(range(num_lines), self.prompts(), strict=False):
            body = spec.completion_body(prompt, self.output_tokens) | {"stream": False}
            line = {"custom_id": str(number), "method": "POST", "url": "/v1/completions"}
            lines.append(json.dumps(line | {"body": body}))
        return "\n".join(lines)

    async def run(self) -> None:
        form = aiohttp.FormData({"purpose": "batch"})
        form.add_field("file", self.write_file(), filename="lines.jsonl")
        file = await self.call("POST", "files", data=form)

        batch = {"endpoint": "/v1/completions", "completion_window": "24h"}
        created = await self.call("POST", "batches", json=batch | {"input_file_id": file["id"]})
        self.batch_id = created["id"]

    async def count_lines(self) -> int:
        batch = await self.call("GET", f"batches/{self.batch_id}")
        if batch["request_counts"]["failed"] or batch["errors"]:
            raise SystemExit(f"lines have failed: {batch}")
        return int(batch["request_counts"]["completed"])


class ClientJob(Job):
    """What users do without a Batch API. To vLLM, a higher number is a lower priority."""

    def __init__(
        self, args: Namespace, http: aiohttp.ClientSession, url: str, concurrency: int
    ) -> None:
        super().__init__(args, http, url)
        self.concurrency = concurrency
        self.num_lines = 0

    async def run(self) -> None:
        prompts = self.prompts()
        await asyncio.gather(*(self.run_client(prompts) for _ in range(self.concurrency)))

    async def run_client(self, prompts: Iterator[str]) -> None:
        for prompt in prompts:
            request = (self.http, self.url, prompt, self.output_tokens)
            outcome = await client.complete(*request, fields={"priority": 100})
            if outcome.error:
                raise SystemExit(f"a line has failed: {outcome.error}")
            self.num_lines += 1

    async def count_lines(self) -> int:
        return self.num_lines
