"""Serves a model that calls `unix_time` and then lists the questions so far."""

import json
import re
from collections.abc import AsyncIterator
from pathlib import Path

from tokenizers import Tokenizer, decoders, models, pre_tokenizers

import starling

TEMPLATE = (
    "{% if tools %}<tools>{{ tools | tojson }}</tools>"
    'Call one with <tool_call>{"name": NAME, "arguments": {}}</tool_call>{% endif %}'
    "{% for message in messages %}[{{ message.role }}]{{ message.content or '' }}"
    "{% for call in message.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>"
    "{% endfor %}<|im_end|>{% endfor %}{% if add_generation_prompt %}[assistant]{% endif %}"
)


def write_byte_tokenizer(directory: Path) -> Path:
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({token: id for id, token in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<|im_end|>"])

    directory.mkdir()
    tokenizer.save(str(directory / "tokenizer.json"))
    files = {
        "tokenizer_config.json": {"chat_template": TEMPLATE, "eos_token": "<|im_end|>"},
        "config.json": {"vocab_size": 257, "max_position_embeddings": 4096, "eos_token_id": 256},
    }
    for name, content in files.items():
        (directory / name).write_text(json.dumps(content))
    return directory


@starling.model("clock", tokenizer=write_byte_tokenizer(Path("clock")))
async def clock(request: starling.GenerateRequest) -> AsyncIterator[str]:
    if time := re.search(r"\[tool\](\d+)<\|im_end\|>\[assistant\]$", request.prompt):
        yield " ".join([*re.findall(r"\[user\](\w+)", request.prompt), time[1]])
    else:
        yield '<tool_call>{"name": "unix_time", "arguments": {}}</tool_call>'


starling.run(clock)
