"""Inference servers, sized to run the test model on one CPU core."""

import json
import os
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import ClassVar, TypeVar

from .client import Client, HttpError
from .paths import ENGINES, MODEL, ROOT, gguf_file, installed, model_dir
from .process import Process, free_port

F = TypeVar("F", bound="ForkedVllm")

SERVED_NAME = "smol"
CONTEXT_LENGTH = 2048
# Without cached bytecode, most of the start-up time goes to compiling modules.
BYTECODE_CACHE = {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(ENGINES / "bytecode")}


class Engine(Process, Client, ABC):
    """An inference server. `flags` come last on the command line, so they override defaults."""

    kind: str
    """The value of `starling --engine`."""
    running_metric: str
    generated_metric: str

    def __init__(self, flags: Sequence[object], env: Mapping[str, str], log_file: Path) -> None:
        Client.__init__(self, free_port())
        self.events_port = free_port()
        self.replay_port = free_port()
        self.reserved_ports = [self.port, self.events_port, self.replay_port]
        command = [*self.base_command(), "--host", "127.0.0.1", "--port", self.port]
        command += [*self.event_flags(), *flags]
        Process.__init__(self, command, {**self.base_env(), **env}, log_file)

    @classmethod
    @abstractmethod
    def base_command(cls) -> list[str]:
        """Returns the command line without the address and KV event flags."""

    @classmethod
    def base_env(cls) -> dict[str, str]:
        return {"PYTHONPATH": str(ROOT / "python/src"), "OMP_NUM_THREADS": "1"}

    @classmethod
    def node_model(cls) -> str:
        """Returns the model from which a node takes its tokenizer and chat template."""
        return MODEL

    def event_flags(self) -> list[str]:
        return []

    @property
    def node_flags(self) -> list[str]:
        """The flags that connect a Starling node to this server."""
        flags = ["--engine", self.kind, "--engine-url", self.url, "--model", self.node_model()]
        if self.event_flags():
            flags += ["--kv-events-endpoint", f"tcp://127.0.0.1:{self.events_port}"]
            flags += ["--kv-events-replay-endpoint", f"tcp://127.0.0.1:{self.replay_port}"]
        return flags

    def is_ready(self) -> bool:
        try:
            self.request("/health").close()
        except (OSError, HttpError):
            return False
        return True

    def _zmq_flags(self, **config: object) -> list[str]:
        config["publisher"] = "zmq"
        config["endpoint"] = f"tcp://*:{self.events_port}"
        config["replay_endpoint"] = f"tcp://*:{self.replay_port}"
        return ["--kv-events-config", json.dumps(config)]


class Vllm(Engine):
    """STARLING_TEST_VLLM_PYTHON selects another installation, such as an official CUDA build."""

    kind = "vllm"
    running_metric = "vllm:num_requests_running"
    generated_metric = "vllm:generation_tokens_total"
    block_size = 32
    custom_python = os.environ.get("STARLING_TEST_VLLM_PYTHON")

    @classmethod
    def python(cls) -> str:
        return cls.custom_python or str(installed(cls.kind, "bin/python"))

    @classmethod
    def main_module(cls) -> str:
        return "vllm.entrypoints.cli.main"

    @classmethod
    def checkpoint(cls) -> str:
        return str(model_dir())

    @classmethod
    def base_command(cls) -> list[str]:
        flags = (
            f"--served-model-name {SERVED_NAME} --max-model-len {CONTEXT_LENGTH} "
            f"--block-size {cls.block_size} --dtype float32 --enforce-eager "
            "--max-num-batched-tokens 512 --max-num-seqs 8 --enable-prompt-tokens-details"
        )
        if cls.custom_python:
            # A size in bytes would turn off the cache allocator that vLLM uses by default on CUDA.
            flags += " --gpu-memory-utilization 0.15"
        else:
            flags += " --gpu-memory-utilization 0.05 --kv-cache-memory-bytes 200000000"
        return [cls.python(), "-m", cls.main_module(), "serve", cls.checkpoint(), *flags.split()]

    @classmethod
    def base_env(cls) -> dict[str, str]:
        env = {**super().base_env(), "VLLM_NO_USAGE_STATS": "1"}
        if not cls.custom_python:
            env["PYTHONPATH"] += f":{ROOT / 'tests/engines/environments/vllm_site'}"
            env["LD_PRELOAD"] = str(installed(cls.kind, "lib/libiomp5.so"))
            env["VLLM_CPU_OMP_THREADS_BIND"] = "nobind"
            # Otherwise the first request for log probabilities compiles a kernel.
            env["TORCHDYNAMO_DISABLE"] = "1"
            env |= BYTECODE_CACHE
        return env

    def event_flags(self) -> list[str]:
        return self._zmq_flags(enable_kv_cache_events=True)


class ForkedVllm(Vllm):
    """Starts faster, and has vLLM's GPU defaults, such as async scheduling: see `cpu_vllm.py`."""

    # The version of an official wheel. None selects the vLLM of the environment itself.
    release: ClassVar[str | None] = None

    @classmethod
    def on_release(cls: type[F], release: str) -> type[F]:
        """Needs `scripts/install_engine.sh vllm-RELEASE`."""
        return type(cls.__name__, (cls,), {"release": release})

    @classmethod
    def main_module(cls) -> str:
        return super().main_module() if cls.custom_python else "cpu_vllm"

    @classmethod
    def script_command(cls, directory: Path) -> list[str]:
        """Returns the base command as `vllm serve`, which a node recognizes and probes."""
        python, _, module, *arguments = cls.base_command()
        script = directory / "vllm"
        if not script.exists():
            run = f"runpy.run_module({module!r}, run_name='__main__')"
            script.write_text(f"#!{python}\nimport runpy\nif __name__ == '__main__': {run}\n")
            script.chmod(0o755)
        return [str(script), *arguments]

    @classmethod
    def base_env(cls) -> dict[str, str]:
        env = super().base_env()
        if cls.release and not cls.custom_python:
            env["PYTHONPATH"] += f":{installed(f'vllm-{cls.release}', 'ready').parent}"
            env["VLLM_TARGET_DEVICE"] = "cpu"
        return env


class Sglang(Engine):
    """STARLING_TEST_SGLANG_PYTHON selects another installation, such as an official CUDA build."""

    kind = "sglang"
    running_metric = "sglang:num_running_reqs"
    generated_metric = "sglang:generation_tokens_total"
    block_size = 16
    custom_python = os.environ.get("STARLING_TEST_SGLANG_PYTHON")

    @classmethod
    def base_command(cls) -> list[str]:
        python = cls.custom_python or str(installed(cls.kind, "bin/python"))
        flags = (
            f"--served-model-name {SERVED_NAME} --context-length {CONTEXT_LENGTH} "
            f"--page-size {cls.block_size} --max-total-tokens 4096 --skip-server-warmup "
            "--enable-metrics --enable-cache-report --decode-log-interval 1"
        )
        if not cls.custom_python:
            flags += " --device cpu --dtype float32 --attention-backend torch_native"
            flags += " --disable-overlap-schedule"
        return [
            python,
            "-m",
            "sglang.launch_server",
            "--model-path",
            str(model_dir()),
            *flags.split(),
        ]

    @classmethod
    def base_env(cls) -> dict[str, str]:
        env = super().base_env()
        if not cls.custom_python:
            env |= {"SGLANG_USE_CPU_ENGINE": "1", "TORCHDYNAMO_DISABLE": "1", **BYTECODE_CACHE}
        return env

    def event_flags(self) -> list[str]:
        return self._zmq_flags()


class LlamaCpp(Engine):
    kind = "llama.cpp"
    running_metric = "llamacpp:requests_processing"
    generated_metric = "llamacpp:n_decode_total"

    @classmethod
    def base_command(cls) -> list[str]:
        server = str(installed(cls.kind, "bin/llama-server"))
        flags = f"--alias {SERVED_NAME} --ctx-size {CONTEXT_LENGTH} --threads 1 --metrics"
        return [server, "--model", str(gguf_file()), *flags.split()]
