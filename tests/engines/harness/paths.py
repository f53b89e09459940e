"""Locations of the binary, the model and the installed engines."""

import contextlib
import fcntl
import functools
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
ROOT = Path(__file__).resolve().parents[3]
ENGINES = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "starling/engines"

_VLLM_PINS = (ROOT / "tests/engines/environments/vllm_releases.txt").read_text()
VLLM_RELEASES: list[str] = re.findall(r"^vllm==(\S+)", _VLLM_PINS, re.MULTILINE)
NEWEST_VLLM = VLLM_RELEASES[-1]


@contextlib.contextmanager
def build_lock(path: Path) -> Iterator[None]:
    """Keeps concurrent test processes from building `path` twice, or reading it half-built."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.with_suffix(".lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def starling_binary() -> Path:
    return Path(os.environ.get("STARLING_TEST_BINARY", ROOT / "target/debug/starling")).absolute()


@functools.cache
def model_dir() -> Path:
    """Returns the test model's directory, downloading the model if necessary."""
    if directory := os.environ.get("STARLING_TEST_MODEL"):
        return Path(directory)
    return Path(subprocess.check_output([starling_binary(), "fetch", MODEL], text=True).strip())


def installed(engine: str, file: str) -> Path:
    """Returns the path of a file in an engine's pinned environment."""
    path = ENGINES / engine / file
    if not path.exists():
        raise FileNotFoundError(f"{path} is missing; run scripts/install_engine.sh {engine}")
    return path


def gguf_file() -> Path:
    """Returns the test model in GGUF format, converting the model on first use."""
    path = ENGINES / "llama.cpp/model.gguf"
    python = installed("llama.cpp", "bin/python")
    with build_lock(path):
        if not path.exists():
            subprocess.run(
                [python, "-m", "tools.to_gguf", model_dir(), path], cwd=ROOT / "bench", check=True
            )
    return path


def gpu_tool(tool: str, file: str = "") -> Path:
    """Returns the path of a file in the pinned installation of `ucx` or `nixl`."""
    path = ENGINES.with_name("gpu") / tool / file
    if not path.exists():
        raise FileNotFoundError(f"{path} is missing; run scripts/install_gpu_tools.sh {tool}")
    return path
