"""Writes the directories of the timed models, and the output of an agent's model."""

import json
import re
from pathlib import Path
from typing import Any

from harness import ROOT
from routers.timed_vllm import servers
from routers.timed_vllm.spec import OUTPUT_WORD

MAX_MODEL_LEN = 131_072
CHAT_TEMPLATE = ROOT / "tests/engines/harness/chat_template.jinja"
TAGS = ["<think>", "</think>", "<tool_call>", "</tool_call>"]
END_OF_TURN = "<|im_end|>"
TOOL = "write_file"

HYBRID = {
    "num_layers": 2,
    "layer_types": ["sliding_attention", "full_attention"],
    "sliding_window": 128,
}
ENCODER = {
    "architectures": ["BertModel"],
    "model_type": "bert",
    "hidden_act": "gelu",
    "max_position_embeddings": 512,
}


def write(parent: Path, source: Path, settings: dict[str, Any]) -> Path:
    """Adds Qwen's tags for reasoning and tool calls to the tokenizer in `source`."""
    tokenizer = json.loads((source / "tokenizer.json").read_text())
    added = tokenizer["added_tokens"]
    for token, tag in enumerate(TAGS, len(tokenizer["model"]["vocab"])):
        added.append(added[0] | {"id": token, "content": tag, "special": False})

    vocab_size = added[-1]["id"] + 1
    model = servers.write_model(parent, source, MAX_MODEL_LEN, vocab_size=vocab_size, **settings)
    (model / "tokenizer.json").write_text(json.dumps(tokenizer))
    config = {"eos_token": END_OF_TURN, "tokenizer_class": "PreTrainedTokenizerFast"}
    config["chat_template"] = CHAT_TEMPLATE.read_text()
    (model / "tokenizer_config.json").write_text(json.dumps(config))
    return model


class ScriptedOutput:
    """Reasoning and then a tool call, with `num_words` between them."""

    def __init__(self, num_words: int) -> None:
        self.reasoning = f" {OUTPUT_WORD}" * (num_words // 2)
        self.arguments = {"text": f" {OUTPUT_WORD}" * (num_words - num_words // 2)}

    def encode(self, model: Path) -> list[int]:
        """Returns one token for each word or tag, and one for each other character."""
        tokenizer = json.loads((model / "tokenizer.json").read_text())
        ids = tokenizer["model"]["vocab"]
        ids |= {token["content"]: token["id"] for token in tokenizer["added_tokens"]}

        call = json.dumps({"name": TOOL, "arguments": self.arguments})
        text = f"<think>{self.reasoning}</think><tool_call>\n{call}\n</tool_call>{END_OF_TURN}"
        # A byte-level vocabulary has these letters for white space.
        text = text.replace(" ", "Ġ").replace("\n", "Ċ")
        return [ids[piece] for piece in re.findall(f"<.*?>|Ġ{OUTPUT_WORD}|.", text)]

    def matches(self, stream: bytes) -> bool:
        """Returns whether a streamed chat completion is this output."""
        events = map(json.loads, re.findall(rb"^data: (\{.*)", stream, re.MULTILINE))
        deltas = [choice["delta"] for event in events for choice in event.get("choices", [])]
        reasoning = "".join(delta.get("reasoning") or "" for delta in deltas)
        calls = [call["function"] for delta in deltas for call in delta.get("tool_calls") or []]
        arguments = "".join(call.get("arguments") or "" for call in calls)

        # Parsers may drop or add white space.
        expected = self.reasoning + json.dumps(self.arguments)
        return "".join((reasoning + arguments).split()) == "".join(expected.split())
