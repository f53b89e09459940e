"""A GGUF file of a model in a Hugging Face folder, for llama.cpp and for the tests that read such files.

  python bench/to_gguf.py "$(starling fetch)" FILE.gguf --type q4_1

Llama architecture and a byte-level BPE tokenizer alone. `f32` keeps every weight exactly; `q4_1` takes four bits and keeps the
embedding, which is the output matrix as well, at eight. Needs `pip install gguf numpy`.
"""

import argparse
import json
import os
import pathlib

import gguf
import numpy

NAMES = {
    "input_layernorm": "attn_norm", "self_attn.q_proj": "attn_q", "self_attn.k_proj": "attn_k",
    "self_attn.v_proj": "attn_v", "self_attn.o_proj": "attn_output", "post_attention_layernorm": "ffn_norm",
    "mlp.gate_proj": "ffn_gate", "mlp.up_proj": "ffn_up", "mlp.down_proj": "ffn_down",
}
OUTER = {"model.embed_tokens": "token_embd", "model.norm": "output_norm", "lm_head": "output"}


def tensors(path):
    """Name and f32 array of every tensor of a safetensors file; BF16 is the upper half of f32."""
    data = numpy.memmap(path, dtype=numpy.uint8, mode="r")
    begin = 8 + int(data[:8].view("<u8")[0])
    header = json.loads(bytes(data[8:begin]))
    for name, entry in header.items():
        if name == "__metadata__":
            continue
        start, end = (begin + offset for offset in entry["data_offsets"])
        raw = numpy.array(data[start:end])
        if entry["dtype"] == "BF16":
            values = (raw.view("<u2").astype("<u4") << 16).view("<f4")
        else:
            values = raw.view({"F16": "<f2", "F32": "<f4"}[entry["dtype"]]).astype("<f4")
        yield name.removesuffix(".weight"), values.reshape(entry["shape"])


def renamed(name):
    if name in OUTER:
        return OUTER[name]
    _, _, layer, part = name.split(".", 3)
    return f"blk.{layer}.{NAMES[part]}"


def paired(values, heads):
    """Rotary halves to pairs, as llama.cpp wants them."""
    return values.reshape(heads, 2, -1, values.shape[1]).swapaxes(1, 2).reshape(values.shape)


def describe(writer, folder, config):
    heads = config["num_attention_heads"]
    writer.add_name(config.get("_name_or_path") or folder.name)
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


def tokenizer(writer, folder, config, pre):
    model = json.loads((folder / "tokenizer.json").read_text())
    special = {token["id"]: token["content"] for token in model["added_tokens"]}
    tokens = special | {number: text for text, number in model["model"]["vocab"].items()}
    kinds = [gguf.TokenType.CONTROL if number in special else gguf.TokenType.NORMAL for number in range(config["vocab_size"])]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre(pre)
    writer.add_token_list([tokens[number] for number in range(config["vocab_size"])])
    writer.add_token_types(kinds)
    writer.add_add_bos_token(False)
    gguf.SpecialVocab(folder, load_merges=True, n_vocab=config["vocab_size"]).add_to_gguf(writer)


def convert(folder, path, kind, pre="smollm"):
    """Writes `path` whole or not at all."""
    folder = pathlib.Path(folder)
    config = json.loads((folder / "config.json").read_text())
    writer = gguf.GGUFWriter(f"{path}.part", "llama")
    describe(writer, folder, config)
    tokenizer(writer, folder, config, pre)
    heads = {"attn_q": config["num_attention_heads"], "attn_k": config["num_key_value_heads"]}
    for file in sorted(folder.glob("*.safetensors")):
        for name, values in tensors(file):
            name = renamed(name)
            part = name.rsplit(".", 1)[-1]
            if part in heads:
                values = paired(values, heads[part])
            store = gguf.GGMLQuantizationType.F32
            if kind == "q4_1" and values.ndim == 2:
                embedding = part in ("token_embd", "output")
                store = gguf.GGMLQuantizationType.Q8_0 if embedding else gguf.GGMLQuantizationType.Q4_1
            writer.add_tensor(f"{name}.weight", gguf.quantize(numpy.ascontiguousarray(values), store), raw_dtype=store)
    writer.add_file_type(gguf.LlamaFileType.MOSTLY_Q4_1 if kind == "q4_1" else gguf.LlamaFileType.ALL_F32)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    os.replace(f"{path}.part", path)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder")
    parser.add_argument("file")
    parser.add_argument("--type", choices=["f32", "q4_1"], default="q4_1")
    parser.add_argument("--pre", default="smollm", help="how the tokenizer cuts words, in llama.cpp's terms")
    args = parser.parse_args()
    convert(args.folder, args.file, args.type, args.pre)


if __name__ == "__main__":
    main()
