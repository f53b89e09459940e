"""Adapters and checkpoints with random weights."""

import json
import random
import shutil
import struct
from pathlib import Path

RANK = 8


def write_adapter(directory: Path, base: Path, seed: int, rank: int = RANK) -> None:
    """Writes a PEFT adapter with random weights for the query and value projections."""
    model = json.loads((base / "config.json").read_text())
    model = model.get("text_config", model)
    hidden = model["hidden_size"]
    head = model.get("head_dim") or hidden // model["num_attention_heads"]
    widths = {
        "q_proj": head * model["num_attention_heads"],
        "v_proj": head * model["num_key_value_heads"],
    }
    shapes = {
        f"base_model.model.model.layers.{layer}.self_attn.{module}.lora_{factor}.weight": shape
        for layer in range(model["num_hidden_layers"])
        for module, width in widths.items()
        for factor, shape in [("A", (rank, hidden)), ("B", (width, rank))]
    }

    rng = random.Random(seed)
    tensors = {}
    data = bytearray()
    for name, shape in shapes.items():
        start = len(data)
        count = shape[0] * shape[1]
        data += struct.pack(f"<{count}f", *(rng.gauss(0, 0.15) for _ in range(count)))
        tensors[name] = {"dtype": "F32", "shape": shape, "data_offsets": [start, len(data)]}

    header = json.dumps(tensors).encode()
    header += b" " * (-len(header) % 8)
    config = {"peft_type": "LORA", "r": rank, "lora_alpha": rank, "target_modules": list(widths)}

    directory.mkdir(exist_ok=True)
    _replace(directory / "adapter_config.json", json.dumps(config).encode())
    _replace(
        directory / "adapter_model.safetensors", struct.pack("<Q", len(header)) + header + data
    )


def write_retrained(directory: Path, base: Path, seed: int) -> Path:
    """Copies a float32 checkpoint, with new random value projections."""
    shutil.copytree(base, directory, dirs_exist_ok=True)
    rng = random.Random(seed)

    with (directory / "model.safetensors").open("r+b") as file:
        [size] = struct.unpack("<Q", file.read(8))
        for name, tensor in json.loads(file.read(size)).items():
            if "v_proj" in name:
                start, end = tensor["data_offsets"]
                file.seek(8 + size + start)
                file.writelines(struct.pack("<f", rng.gauss(0, 0.1)) for _ in range(start, end, 4))
    return directory


def _replace(path: Path, contents: bytes) -> None:
    """Renames into place, because an engine may have the old file mapped."""
    path.with_suffix(".partial").write_bytes(contents)
    path.with_suffix(".partial").rename(path)
