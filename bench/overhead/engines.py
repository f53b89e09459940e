"""The command that starts a timed engine. Both sides run it, and the node adds its own flags."""

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from overhead import hardware, models
from routers.timed_vllm import servers
from routers.timed_vllm.spec import EngineSpec

# Starling recognizes an engine by its script's name, and probes the script's interpreter.
SCRIPT = """#!{python}
from overhead.{program}_main import main

if __name__ == "__main__":
    main()
"""


@dataclass(frozen=True)
class Engine:
    label: str
    program: str
    # Overrides of the model's configuration.
    model: dict[str, Any] = field(default_factory=dict)
    flags: str = ""
    variables: dict[str, str] = field(default_factory=dict)

    def command(
        self, directory: Path, model: Path, gpu: hardware.Hardware, spec: EngineSpec
    ) -> list[str]:
        script = directory / self.program
        python = servers.INSTALLED / self.program / "bin/python"
        script.write_text(SCRIPT.format(python=python, program=self.program))
        script.chmod(0o755)

        if self.program == "vllm":
            variables = servers.vllm_environment()
            arguments = servers.timed_flags(model, gpu.num_pages, hardware.PAGE_TOKENS)
        else:
            variables = servers.python_environment() | {"SGLANG_USE_CPU_ENGINE": "1"}
            arguments = sglang_flags(model, gpu)

        variables |= self.variables | spec.to_environment() | {hardware.VARIABLE: gpu.name}
        assignments = [f"{name}={value}" for name, value in variables.items()]
        return [
            "env",
            *assignments,
            str(script),
            "serve",
            *map(str, arguments),
            *self.flags.split(),
        ]


def sglang_flags(model: Path, gpu: hardware.Hardware) -> list[object]:
    flags: list[object] = ["--model-path", model, "--served-model-name", model.name]
    flags += ["--device", "cpu", "--attention-backend", "torch_native"]
    flags += ["--page-size", hardware.PAGE_TOKENS]
    flags += ["--max-total-tokens", gpu.num_pages * hardware.PAGE_TOKENS]
    flags += ["--chunked-prefill-size", gpu.max_num_batched_tokens]
    # SGLang allocates a table of this length for each of 4,096 requests.
    flags += ["--context-length", 16_384]
    # Otherwise the idle side would spin on one core while the other is measured.
    return [*flags, "--sleep-on-idle"]


VLLM = Engine("vLLM", "vllm")
VLLM_WITH_PARSERS = Engine(
    "vLLM",
    "vllm",
    flags="--enable-auto-tool-choice --tool-call-parser hermes --reasoning-parser qwen3",
)
VLLM_ENCODER = Engine("vLLM", "vllm", models.ENCODER, "--load-format dummy")
# For thousands of tokens per second, at which the Python frontend would take one of two cores.
# Starling passes this frontend's chats through unless its command names both parsers.
VLLM_RUST = Engine(
    "vLLM, Rust frontend",
    "vllm",
    flags="--tool-call-parser none --reasoning-parser none",
    variables={"VLLM_USE_RUST_FRONTEND": "1"},
)
VLLM_RUST_HYBRID = replace(VLLM_RUST, model=models.HYBRID)
SGLANG = Engine("SGLang", "sglang")
