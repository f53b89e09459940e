"""vLLM servers with the renderer and parsers of a model family, and scripted output.

No weights are loaded: see `scripted_worker.py`. Mistral and gpt-oss have their own vocabularies.
The others have SmolLM2's, extended with their tags.
"""

import json
import os
import subprocess
from pathlib import Path
from typing import Any, ClassVar

from .cluster import Cluster
from .engines import Engine, ForkedVllm
from .paths import NEWEST_VLLM, ROOT, model_dir
from .tiny_models import BASE_CONFIG, TinyGptOss

Call = tuple[str, dict[str, Any]]


class Family:
    """A model with a Jinja template and Hermes's tool calls."""

    flags: ClassVar = ["--tool-call-parser", "hermes"]
    config: ClassVar[dict[str, Any]] = {}
    tags: ClassVar = ["<tool_call>", "</tool_call>"]
    env: ClassVar[dict[str, str]] = {}
    node_flags: ClassVar[list[str]] = []
    max_model_len = 131_072
    eos = "<|im_end|>"
    template: str | None = (ROOT / "tests/engines/harness/chat_template.jinja").read_text()

    def __init__(self, cluster: Cluster, *flags: object) -> None:
        self.dir = cluster.dir / "model"
        self.scripts = cluster.dir / "scripts"
        self.dir.mkdir()
        self.scripts.mkdir()

        llama = {"model_type": "llama", "architectures": ["LlamaForCausalLM"], "vocab_size": 49_216}
        sizes = {"max_position_embeddings": self.max_model_len, "num_key_value_heads": 1}
        self._write_json("config.json", BASE_CONFIG | llama | sizes | self.config)
        self.write_tokenizer()

        directory = str(self.dir)

        class Server(ForkedVllm):
            release = NEWEST_VLLM

            @classmethod
            def checkpoint(cls) -> str:
                return directory

        self._server = Server
        self._cluster = cluster
        self.engine = self.start_engine(*self.flags, *flags)

    def start_engine(self, *flags: object) -> Engine:
        """Starts a server of the same files and scripts, with `flags` in place of the family's."""
        common = (
            "--worker-cls scripted_worker.ScriptedWorker --no-async-scheduling --load-format dummy "
            f"--max-model-len {self.max_model_len} --max-num-seqs 256 "
            "--max-num-batched-tokens 8192 --dtype bfloat16 --enable-scale-out "
            "--enable-auto-tool-choice"
        )
        env = self.env | {"SCRIPT_DIR": str(self.scripts)}
        return self._cluster.start(self._server, *common.split(), *flags, env=env)

    def write_tokenizer(self) -> None:
        tokenizer = json.loads((model_dir() / "tokenizer.json").read_text())
        added = tokenizer["added_tokens"]
        for token, tag in enumerate(self.tags, len(tokenizer["model"]["vocab"])):
            added.append(added[0] | {"id": token, "content": tag, "special": False})
        self._write_json("tokenizer.json", tokenizer)
        self._write_tokenizer_config()

    def write_output(self, prompt: str, reasoning: str, content: str, calls: list[Call]) -> str:
        """Returns what the model would generate after `prompt`, without its stop token."""
        objects = (json.dumps({"name": name, "arguments": arguments}) for name, arguments in calls)
        return content + "\n".join(f"<tool_call>\n{text}\n</tool_call>" for text in objects)

    def encode_output(self, text: str) -> list[int]:
        return self._tokenize(text + self.eos)

    def _tokenize(self, text: str) -> list[int]:
        request = {"prompt": text, "add_special_tokens": False}
        return list(self.engine.post("/tokenize", request)["tokens"]) if text else []

    def _write_json(self, name: str, value: Any) -> None:
        Path(self.dir, name).write_text(json.dumps(value))

    def _write_tokenizer_config(self) -> None:
        config = {"eos_token": self.eos, "tokenizer_class": "PreTrainedTokenizerFast"}
        self._write_json("tokenizer_config.json", config | {"chat_template": self.template})

    def _copy_tokenizer(self, kind: str) -> None:
        command = [ForkedVllm.python(), "-m", "write_tokenizer", kind, str(self.dir)]
        subprocess.run(command, env={**os.environ, **ForkedVllm.base_env()}, check=True)


class Reasoning(Family):
    """Adds reasoning, and sampling defaults in the engine's flags."""

    flags: ClassVar = [
        *Family.flags,
        *("--reasoning-parser", "qwen3"),
        *(
            "--override-generation-config",
            '{"temperature": 0.5, "top_k": 7}',
        ),
    ]
    tags: ClassVar = [*Family.tags, "<think>", "</think>"]
    template = f"{Family.template}{{{{- '<think></think>' if enable_thinking is false }}}}"

    def write_output(self, prompt: str, reasoning: str, content: str, calls: list[Call]) -> str:
        thought = "" if prompt.endswith("</think>") else f"<think>\n{reasoning}\n</think>\n\n"
        return thought + super().write_output(prompt, reasoning, content, calls)


class DeepSeekV4(Family):
    """Has a Jinja template that the engine ignores."""

    flags: ClassVar = [
        f"--{flag}=deepseek_v4"
        for flag in ("tokenizer-mode", "tool-call-parser", "reasoning-parser")
    ]
    dsml = "\uff5cDSML\uff5c"
    tags: ClassVar = ["<think>", "</think>", dsml, "<\uff5cUser\uff5c>", "<\uff5cAssistant\uff5c>"]

    def write_output(self, prompt: str, reasoning: str, content: str, calls: list[Call]) -> str:
        def element(name: str, attributes: str, body: str) -> str:
            return f"<{self.dsml}{name}{attributes}>{body}</{self.dsml}{name}>\n"

        def parameter(name: str, value: Any) -> str:
            is_text = isinstance(value, str)
            attributes = f' name="{name}" string="{json.dumps(is_text)}"'
            return element("parameter", attributes, value if is_text else json.dumps(value))

        invocations = "".join(
            element(
                "invoke", f' name="{name}"', "\n" + "".join(map(parameter, args, args.values()))
            )
            for name, args in calls
        )
        thought = f"{reasoning}</think>" if prompt.endswith("<think>") else ""
        block = "\n\n" + element("tool_calls", "", "\n" + invocations).rstrip()
        return thought + content + (block if calls else "")


class RustFrontend(DeepSeekV4):
    """Renders the prompts, but leaves the output to the gateway's parsers."""

    env: ClassVar = {"VLLM_USE_RUST_FRONTEND": "1"}
    node_flags: ClassVar = DeepSeekV4.flags[1:]
    tags: ClassVar = (
        DeepSeekV4.tags
        + [
            f"<\uff5c{name}\uff5c>".replace(" ", "\u2581")
            for name in ("begin of sentence", "end of sentence", "System")
        ]
        + [
            f"<\uff5c{end}{name}\uff5c>"
            for name in ("ref", "box", "point", "polygon")
            for end in ("", "/")
        ]
    )


class DeepSeekV31(Family):
    """Its parsers depend on how a stream is split into deltas."""

    flags: ClassVar = ["--tool-call-parser", "deepseek_v31", "--reasoning-parser", "deepseek_r1"]
    tags: ClassVar = [
        f"<\uff5ctool {name}\uff5c>".replace(" ", "\u2581")
        for name in ("calls begin", "call begin", "sep", "call end", "calls end")
    ] + ["<think>", "</think>"]

    def write_output(self, prompt: str, reasoning: str, content: str, calls: list[Call]) -> str:
        first, begin, separator, end, last = self.tags[:5]
        text = "".join(f"{begin}{name}{separator}{json.dumps(it)}{end}" for name, it in calls)
        return f"<think>{reasoning}</think>{content}" + (first + text + last if calls else "")


class Mistral(Family):
    """Its workers load no model files, as if they could not read the tokenizer."""

    flags: ClassVar = ["--tokenizer-mode", "mistral", "--tool-call-parser", "mistral"]
    node_flags: ClassVar = ["--processing=engine"]
    config: ClassVar = {"vocab_size": 131_072}

    def write_tokenizer(self) -> None:
        self._copy_tokenizer("tekken")

    def write_output(self, prompt: str, reasoning: str, content: str, calls: list[Call]) -> str:
        objects = [{"name": name, "arguments": arguments} for name, arguments in calls]
        return f"[TOOL_CALLS]{json.dumps(objects)}" if calls else content

    def encode_output(self, text: str) -> list[int]:
        """Tekken never encodes text as a control token."""
        tool_calls, eos = 9, 2
        content, tag, calls = text.partition("[TOOL_CALLS]")
        return self._tokenize(content) + [tool_calls] * bool(tag) + self._tokenize(calls) + [eos]


class GptOss(Family):
    flags: ClassVar = ["--tool-call-parser", "openai"]
    config: ClassVar = TinyGptOss.config | {
        "architectures": ["GptOssForCausalLM"],
        "vocab_size": 201_088,
        "eos_token_id": [200_002, 200_012],
    }
    eos = "<|return|>"
    template = None

    def write_tokenizer(self) -> None:
        self._copy_tokenizer("harmony")
        self._write_tokenizer_config()

    def write_output(self, prompt: str, reasoning: str, content: str, calls: list[Call]) -> str:
        messages = [f"analysis<|message|>{reasoning}"]
        messages += [
            f"commentary to=functions.{name} <|constrain|>json<|message|>{json.dumps(arguments)}"
            for name, arguments in calls
        ] or [f"final<|message|>{content}"]
        return "<|end|><|start|>assistant".join(f"<|channel|>{text}" for text in messages)

    def encode_output(self, text: str) -> list[int]:
        return self._tokenize(text + ("<|call|>" if "to=functions" in text else self.eos))
