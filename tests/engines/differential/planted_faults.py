"""Faults that the test must find, as edits to a copy of the connector's source."""

import contextlib
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from harness import ROOT

# Each edit is a file, a text that occurs in it once, and its replacement.
FAULTS = {
    "a prefix hit is saved before a step of the request has completed": [
        ("scheduler.py", " or num_written <= state.num_tokens_at_start:", ":"),
    ],
    "tokens in flight are saved": [
        ("scheduler.py", " - request.num_in_flight_tokens", ""),
    ],
    "a save holds no reference to its blocks": [
        ("scheduler.py", "self._pool.touch(pages)", "pages = []"),
    ],
    "sparse blocks are not referenced until they are saved": [
        ("scheduler.py", "self._pool.touch(list_pages(runs))", "pass"),
        ("scheduler.py", "self._release(list_pages(runs))", "pass"),
        ("scheduler.py", "self._release(list_pages(filled))", "pass"),
    ],
    "a state is saved from a block in which no step ended": [
        ("checkpoints.py", "step_end in boundaries and step_end % size == 0", "boundaries"),
    ],
    "a load starts one block late": [
        ("scheduler.py", "_blocks(state.num_local_tokens,", "_blocks(state.num_local_tokens + 32,"),
    ],
    "a checkpoint reaches back one token too little": [
        ("groups.py", "max(num_tokens - self.reach, 0)", "max(num_tokens - self.reach + 1, 0)"),
    ],
    "replicas are not loaded": [
        ("layout.py", "ranks[first : first + num_replicas]", "ranks[first : first + 1]"),
    ],
    "a convolution state is split at the wrong channels": [
        ("layout.py", "[other, other, values]", "[values, other, other]"),
    ],
    "a finished request keeps its sparse blocks": [
        ("scheduler.py", "True)\n        self._drop_pending_blocks(state)", "True)"),
    ],
    "an opaque page is copied without its padding": [
        ("layout.py", "spec.page_size_bytes", "spec.unpadded_page_size_bytes"),
    ],
    "an opaque page is taken to be the same on all ranks": [
        ("layout.py", 'getattr(spec, "max_tp_shards", None) == 1', "True"),
    ],
    "a sequence resumes within a block without its ring buffer": [
        ("groups.py", "math.lcm(*(each.block_size for each in managers))", "1"),
    ],
    "a write-back saves pages that vLLM has reused": [
        ("idle.py", "all(map(operator.is_, current, self.hashes))", "True"),
    ],
}


@contextlib.contextmanager
def plant(name: str) -> Iterator[None]:
    """Makes the processes that are forked meanwhile import the faulty connector."""
    with tempfile.TemporaryDirectory() as directory:
        shutil.copytree(ROOT / "python/src/starling", f"{directory}/starling")
        for file, old, new in FAULTS[name]:
            path = Path(directory, "starling/vllm", file)
            source = path.read_text()
            assert source.count(old) == 1, f"{file} has changed; update the fault: {name}"
            path.write_text(source.replace(old, new))

        sys.path.insert(0, directory)
        try:
            yield
        finally:
            sys.path.remove(directory)
