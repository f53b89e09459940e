"""Writes a model family's tokenizer from its package: `write_tokenizer.py KIND DIRECTORY`."""

import shutil
import sys
from importlib import resources
from pathlib import Path

NUM_HARMONY_TOKENS = 200_019
FIRST_HARMONY_SPECIAL = 199_998


def write_tekken(directory: Path) -> None:
    source = resources.files("mistral_common") / "data/tekken_240911.json"
    shutil.copy(str(source), directory / "tekken.json")


def write_harmony(directory: Path) -> None:
    """Has no merges: vLLM encodes prompts with Harmony, and needs this file only to decode."""
    from openai_harmony import load_harmony_encoding
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    printable = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    others = (byte for byte in range(0x100) if byte not in printable)
    substitutes = {byte: 0x100 + index for index, byte in enumerate(others)}

    decode = load_harmony_encoding("HarmonyGptOss")._inner.decode_bytes
    texts = [
        bytes(decode([token])).decode("latin-1").translate(substitutes)
        for token in range(NUM_HARMONY_TOKENS)
    ]

    tokenizer = Tokenizer(models.BPE({text: token for token, text in enumerate(texts)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(texts[FIRST_HARMONY_SPECIAL:])
    tokenizer.save(str(directory / "tokenizer.json"))


if __name__ == "__main__":
    {"tekken": write_tekken, "harmony": write_harmony}[sys.argv[1]](Path(sys.argv[2]))
