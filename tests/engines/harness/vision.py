"""vLLM servers for vision models, and images to send them."""

import base64
import json
import random
import struct
import zlib
from typing import Any, ClassVar

from .engines import ForkedVllm
from .tiny_models import TinyVllm

# The first flag enables `/inference/v1/generate`, which takes token IDs together with media.
VISION_FLAGS = ["--enable-scale-out", "--skip-mm-profiling"]

# New names for the test tokenizer's unused special tokens 5 to 8.
VISION_TOKENS = {
    "<file_sep>": "<|vision_start|>",
    "<filename>": "<|vision_end|>",
    "<gh_stars>": "<|image_pad|>",
    "<issue_start>": "<|video_pad|>",
}

# ChatML with images and Hermes tool calls.
CHAT_TEMPLATE = r"""
{%- if tools %}
    {{- '<|im_start|>system\n<tools>\n' }}
    {%- for tool in tools %}
        {{- tool.function.name + ': ' + tool.function.parameters | tojson + '\n' }}
    {%- endfor %}
    {{- '</tools><|im_end|>\n' }}
{%- endif %}
{%- for message in messages %}
    {{- '<|im_start|>' + message.role + '\n' }}
    {%- if message.content is string %}
        {{- message.content }}
    {%- elif message.content %}
        {%- for part in message.content %}
            {%- if part.type in ['image', 'image_url'] %}
                {{- '<|vision_start|><|image_pad|><|vision_end|>' }}
            {%- else %}
                {{- part.text }}
            {%- endif %}
        {%- endfor %}
    {%- endif %}
    {%- for call in message.tool_calls or [] %}
        {{- '<tool_call>\n{"name": "' + call.function.name + '", "arguments": ' }}
        {{- call.function.arguments | tojson + '}\n</tool_call>' }}
    {%- endfor %}
    {{- '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|im_start|>assistant\n' }}
{%- endif %}
"""


class TinyQwen2Vl(TinyVllm):
    """M-RoPE: an image's shape moves the positions of later tokens. A token is 28 by 28 pixels."""

    config: ClassVar = {
        "model_type": "qwen2_vl",
        "head_dim": 32,
        "rope_parameters": {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [4, 6, 6]},
        "vision_config": {
            "depth": 1,
            "in_chans": 3,
            "embed_dim": 64,
            "num_heads": 2,
            "hidden_size": 128,
            "initializer_range": 0.1,
        },
        "vision_start_token_id": 5,
        "vision_end_token_id": 6,
        "image_token_id": 7,
        "video_token_id": 8,
    }
    model_flags: ClassVar = [
        *VISION_FLAGS,
        *("--limit-mm-per-prompt", json.dumps({"video": 0})),
        *("--enable-auto-tool-choice", "--tool-call-parser", "hermes"),
    ]

    @classmethod
    def node_model(cls) -> str:
        return cls.checkpoint()

    @classmethod
    def processor_files(cls) -> dict[str, str]:
        files = super().processor_files()
        for old, new in VISION_TOKENS.items():
            files = {name: text.replace(old, new) for name, text in files.items()}

        tokenizer = json.loads(files["tokenizer_config.json"]) | {"chat_template": CHAT_TEMPLATE}
        processor = {
            "processor_class": "Qwen2VLProcessor",
            "image_processor_type": "Qwen2VLImageProcessor",
            "min_pixels": 56 * 56,
            "max_pixels": 448 * 448,
        }
        return files | {
            "tokenizer_config.json": json.dumps(tokenizer),
            "preprocessor_config.json": json.dumps(processor),
        }


class SmolVlm(ForkedVllm):
    """A trained model. Every image is one tile of 64 tokens, which takes seconds to encode."""

    logprob_tolerance = 2e-3

    @classmethod
    def checkpoint(cls) -> str:
        return "HuggingFaceTB/SmolVLM-256M-Instruct"

    @classmethod
    def node_model(cls) -> str:
        return cls.checkpoint()

    @classmethod
    def base_command(cls) -> list[str]:
        one_tile = json.dumps({"do_image_splitting": False})
        return [*super().base_command(), *VISION_FLAGS, "--mm-processor-kwargs", one_tile]


def random_png(seed: int, width: int = 280, height: int = 196) -> bytes:
    """Returns an image with horizontal stripes of random colors."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(f">I4s{len(data)}sI", len(data), kind, data, zlib.crc32(kind + data))

    rng = random.Random(seed)
    # Each row starts with its filter type.
    rows = b"".join(b"\0" + rng.randbytes(3) * width for _ in range(height))
    rgb_header = struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0)
    chunks = [chunk(b"IHDR", rgb_header), chunk(b"IDAT", zlib.compress(rows)), chunk(b"IEND", b"")]
    return b"\x89PNG\r\n\x1a\n" + b"".join(chunks)


def image_part(image: bytes | str) -> dict[str, Any]:
    """Returns a message's content part for a PNG file or a URL."""
    if isinstance(image, bytes):
        image = f"data:image/png;base64,{base64.b64encode(image).decode()}"
    return {"type": "image_url", "image_url": {"url": image}}
