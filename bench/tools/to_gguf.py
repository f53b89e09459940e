"""Converts a Hugging Face model directory to GGUF.

  bench/run.py to-gguf "$(starling fetch)" FILE.gguf --type q4_1

Supports the Llama architecture with a byte-level BPE tokenizer. `f32` is lossless; `q4_1` stores the embedding and
output matrices as Q8_0. Needs `pip install gguf numpy`.
"""

import json
import os
import pathlib

import gguf
import numpy

from harness import argument_parser

LAYER_TENSORS = {
    "input_layernorm": "attn_norm",
    "self_attn.q_proj": "attn_q",
    "self_attn.k_proj": "attn_k",
    "self_attn.v_proj": "attn_v",
    "self_attn.o_proj": "attn_output",
    "post_attention_layernorm": "ffn_norm",
    "mlp.gate_proj": "ffn_gate",
    "mlp.up_proj": "ffn_up",
    "mlp.down_proj": "ffn_down",
}
GLOBAL_TENSORS = {"model.embed_tokens": "token_embd", "model.norm": "output_norm", "lm_head": "output"}


def read_tensors(path):
    """Yields the name and f32 values of each tensor in a safetensors file; BF16 is the upper half of f32."""
    data = numpy.memmap(path, dtype=numpy.uint8, mode="r")
    data_start = 8 + int(data[:8].view("<u8")[0])
    header = json.loads(bytes(data[8:data_start]))
    for name, entry in header.items():
        if name == "__metadata__":
            continue
        start, end = entry["data_offsets"]
        raw = numpy.array(data[data_start + start : data_start + end])
        if entry["dtype"] == "BF16":
            values = (raw.view("<u2").astype("<u4") << 16).view("<f4")
        else:
            values = raw.view({"F16": "<f2", "F32": "<f4"}[entry["dtype"]]).astype("<f4")
        yield name.removesuffix(".weight"), values.reshape(entry["shape"])


def gguf_name(name):
    if name in GLOBAL_TENSORS:
        return GLOBAL_TENSORS[name]
    _, _, layer, part = name.split(".", 3)
    return f"blk.{layer}.{LAYER_TENSORS[part]}"


def interleave_rope(values, heads):
    """Permutes rows from Hugging Face's half-split RoPE layout to llama.cpp's interleaved layout."""
    return values.reshape(heads, 2, -1, values.shape[1]).swapaxes(1, 2).reshape(values.shape)


def write_metadata(writer, directory, config):
    heads = config["num_attention_heads"]
    writer.add_name(config.get("_name_or_path") or directory.name)
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(heads)
    writer.add_head_count_kv(config.get("num_key_value_heads", heads))
    writer.add_rope_dimension_count(config["hidden_size"] // heads)
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    writer.add_vocab_size(config["vocab_size"])


def write_tokenizer(writer, directory, config, pre):
    model = json.loads((directory / "tokenizer.json").read_text())
    special = {token["id"]: token["content"] for token in model["added_tokens"]}
    tokens = special | {token_id: text for text, token_id in model["model"]["vocab"].items()}
    token_types = [
        gguf.TokenType.CONTROL if token_id in special else gguf.TokenType.NORMAL
        for token_id in range(config["vocab_size"])
    ]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(pre)
    writer.add_token_list([tokens[token_id] for token_id in range(config["vocab_size"])])
    writer.add_token_types(token_types)
    writer.add_add_bos_token(False)
    gguf.SpecialVocab(directory, load_merges=True, n_vocab=config["vocab_size"]).add_to_gguf(writer)


def convert(directory, path, quantization, pre="smollm"):
    """Writes the GGUF file atomically."""
    directory = pathlib.Path(directory)
    config = json.loads((directory / "config.json").read_text())
    writer = gguf.GGUFWriter(f"{path}.part", "llama")
    write_metadata(writer, directory, config)
    write_tokenizer(writer, directory, config, pre)

    heads = {"attn_q": config["num_attention_heads"], "attn_k": config["num_key_value_heads"]}
    for file in sorted(directory.glob("*.safetensors")):
        for name, values in read_tensors(file):
            name = gguf_name(name)
            part = name.rsplit(".", 1)[-1]
            if part in heads:
                values = interleave_rope(values, heads[part])
            dtype = gguf.GGMLQuantizationType.F32
            if quantization == "q4_1" and values.ndim == 2:
                embedding = part in ("token_embd", "output")
                dtype = gguf.GGMLQuantizationType.Q8_0 if embedding else gguf.GGMLQuantizationType.Q4_1
            writer.add_tensor(f"{name}.weight", gguf.quantize(numpy.ascontiguousarray(values), dtype), raw_dtype=dtype)

    writer.add_file_type(gguf.LlamaFileType.MOSTLY_Q4_1 if quantization == "q4_1" else gguf.LlamaFileType.ALL_F32)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    os.replace(f"{path}.part", path)


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("directory")
    parser.add_argument("file")
    parser.add_argument("--type", choices=["f32", "q4_1"], default="q4_1")
    parser.add_argument("--pre", default="smollm", help="llama.cpp pre-tokenizer name")
    args = parser.parse_args()
    convert(args.directory, args.file, args.type, args.pre)


if __name__ == "__main__":
    main()
