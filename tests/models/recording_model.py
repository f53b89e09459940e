"""A model that records the prompts that a gateway builds from a directory's tokenizer files."""

import asyncio
import itertools
import json
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from importlib.metadata import distribution
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

from local_node import Node, wait_until
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

import starling

_NAMES = (f"model-{number}" for number in itertools.count())


def package_path(package: str, path: str) -> Path:
    """Locates data in a package that is installed without its dependencies."""
    return Path(str(distribution(package).locate_file(path)))


def byte_tokenizer() -> Tokenizer:
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({char: index for index, char in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<bos>", "<eos>", "<pad>"])
    return tokenizer


class RecordingModel:
    def __init__(self, node: Node) -> None:
        self.node = node
        self.name = next(_NAMES)
        self.output: list[int] = []

    async def generate(self, request: starling.GenerateRequest) -> AsyncIterator[list[int]]:
        self.request = request
        for token in self.output:
            yield [token]

    def render(self, body: dict[str, Any]) -> str:
        """Returns the prompt of a chat request, or the error message."""
        try:
            with self.node.http("chat/completions", model=self.name, **body):
                return self.request.prompt
        except HTTPError as error:
            return f"HTTP {error.code}: {json.load(error)['error']['message']}"

    def encode(self, text: str) -> list[int]:
        self.node.complete(text, model=self.name)
        return self.request.token_ids

    def decode(self, ids: list[int]) -> str:
        self.output = ids
        return self.node.complete("a", model=self.name, max_tokens=len(ids))["choices"][0]["text"]


@contextmanager
def serve(node: Node, directory: Path) -> Iterator[RecordingModel]:
    model = RecordingModel(node)
    handler = starling.model(model.name, tokenizer=directory, context_length=32768)(model.generate)
    with closing(asyncio.new_event_loop()) as loop, ThreadPoolExecutor(1) as thread:
        task = loop.create_task(starling.serve(handler, socket=node.socket, drain_timeout=0))
        thread.submit(loop.run_until_complete, task)
        try:
            wait_until(lambda: task.result() if task.done() else model.name in node.models())
            yield model
        finally:
            loop.call_soon_threadsafe(task.cancel)
