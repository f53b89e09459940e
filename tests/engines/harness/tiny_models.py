"""vLLM servers for models with random weights, whose steps take milliseconds on a CPU."""

import hashlib
import json
import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any, ClassVar

from .engines import ForkedVllm, Vllm
from .paths import ENGINES, build_lock, model_dir

# The vocabulary is the test model's. The weights are large enough for every KV block to affect
# the log probabilities.
BASE_CONFIG = {
    "vocab_size": 49152,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "num_hidden_layers": 2,
    "hidden_size": 128,
    "intermediate_size": 128,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 64,
    "initializer_range": 0.1,
}
SLIDING_WINDOW = {
    "num_hidden_layers": 4,
    "layer_types": ["sliding_attention", "full_attention"] * 2,
    "sliding_window": 128,
}

# Runs in vLLM's environment, which has PyTorch.
WRITE_CHECKPOINT = """
import json, sys, transformers
transformers.set_seed(0)
config = transformers.AutoConfig.for_model(**json.loads(sys.argv[1]))
task = "ImageTextToText" if hasattr(config, "vision_config") else "CausalLM"
model = getattr(transformers, f"AutoModelFor{task}").from_config(config).float()
for name, weight in model.named_parameters():
    # As initialized, a recurrent state decays within a few tokens, and a wrong one would not show.
    if name.endswith("A_log"):
        weight.data.fill_(-5)
model.save_pretrained(sys.argv[2])
"""


class TinyVllm(ForkedVllm):
    """Serves a model whose `config` overrides `BASE_CONFIG`."""

    config: ClassVar[dict[str, Any]]
    # What the model needs in order to run on a CPU.
    model_flags: ClassVar[list[str]] = []
    # How far rounding can move a log probability when a prompt is split into other steps.
    logprob_tolerance = 1e-4

    @classmethod
    def hit_alignment(cls) -> int:
        """Returns the number of tokens of which every prefix cache hit is a multiple."""
        return cls.block_size

    @classmethod
    def base_command(cls) -> list[str]:
        return [*super().base_command(), *cls.model_flags]

    @classmethod
    def processor_files(cls) -> dict[str, str]:
        """Returns the contents of the files that turn a request into the model's input."""
        names = ["tokenizer.json", "tokenizer_config.json"]
        return {name: (model_dir() / name).read_text() for name in names}

    @classmethod
    def checkpoint(cls) -> str:
        """Builds the model on first use."""
        config = json.dumps(BASE_CONFIG | cls.config)
        inputs = [WRITE_CHECKPOINT, config, *cls.processor_files().values()]
        digest = hashlib.sha256("".join(inputs).encode()).hexdigest()
        directory = ENGINES / "tiny-models" / digest[:16]
        with build_lock(directory):
            if not directory.exists():
                cls._write_checkpoint(config, directory)
        return str(directory)

    @classmethod
    def _write_checkpoint(cls, config: str, directory: Path) -> None:
        partial = Path(tempfile.mkdtemp(dir=directory.parent))
        command = [cls.python(), "-c", WRITE_CHECKPOINT, config, partial]
        subprocess.run(command, env={**os.environ, **Vllm.base_env()}, check=True)
        for name, text in cls.processor_files().items():
            (partial / name).write_text(text)
        partial.rename(directory)


class TinyLlama(TinyVllm):
    config: ClassVar = {"model_type": "llama"}


class WideLlama(TinyLlama):
    """Prefills slowly enough that the router prefers a peer pull despite timing noise."""

    config: ClassVar = {**TinyLlama.config, "intermediate_size": 16384}


class TinyLlama4(TinyVllm):
    """Chunked local and full attention, for which vLLM turns its hybrid cache manager off."""

    config: ClassVar = {
        "model_type": "llama4_text",
        "no_rope_layers": [1, 0],
        "attention_chunk_size": 128,
        "interleave_moe_layer_step": 3,
        "intermediate_size_mlp": 128,
    }


class TinyGptOss(TinyVllm):
    """Sliding-window and full attention."""

    config: ClassVar = {
        "model_type": "gpt_oss",
        **SLIDING_WINDOW,
        "num_local_experts": 4,
        "num_experts_per_tok": 2,
    }


class TinyGemma4(TinyVllm):
    """Full attention has heads twice as large, so sliding-window blocks have twice the tokens."""

    config: ClassVar = {
        "model_type": "gemma4_text",
        **SLIDING_WINDOW,
        "head_dim": 32,
        "global_head_dim": 64,
        "hidden_size_per_layer_input": 0,
        "vocab_size_per_layer_input": BASE_CONFIG["vocab_size"],
    }

    @classmethod
    def hit_alignment(cls) -> int:
        return 2 * cls.block_size


class TinyQwen35(TinyVllm):
    """Gated DeltaNet and full attention. vLLM enlarges the blocks until one can hold a state."""

    block_size = 160
    config: ClassVar = {
        "model_type": "qwen3_5_text",
        "num_hidden_layers": 4,
        "layer_types": ["linear_attention", "full_attention"] * 2,
        "linear_key_head_dim": 128,
        "linear_value_head_dim": 128,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
    }
    # The CPU's DeltaNet kernel has no float32 version.
    model_flags: ClassVar = ["--dtype", "bfloat16"]
    # Without the connector, prefilling tokens instead of decoding them already gives 0.19.
    logprob_tolerance = 0.3


class TinyNemotronH(TinyVllm):
    """Mamba-2 and full attention. vLLM puts each of the two Mamba layers in a group of its own."""

    block_size = 64
    config: ClassVar = {
        "model_type": "nemotron_h",
        "num_hidden_layers": 4,
        "hybrid_override_pattern": "M*M-",
        "head_dim": 32,
        "mamba_num_heads": 8,
        "mamba_head_dim": 32,
        "ssm_state_size": 16,
        "n_groups": 2,
        "chunk_size": 32,
    }


class TinyNemotronHOneGroup(TinyNemotronH):
    """Every tensor-parallel rank repeats the part of the state that belongs to the one group."""

    config: ClassVar = TinyNemotronH.config | {"n_groups": 1}


class TinyDeepSeekV3(TinyVllm):
    """MLA. The CPU kernel supports only the real model's latent sizes and one block size."""

    block_size = 16
    config: ClassVar = {
        "model_type": "deepseek_v3",
        "first_k_dense_replace": 2,
        "num_key_value_heads": 4,
        "kv_lora_rank": 512,
        "q_lora_rank": 64,
        "qk_rope_head_dim": 64,
        "qk_nope_head_dim": 128,
        "v_head_dim": 128,
    }
    # With its own CPU kernels for normalization, vLLM's output differs from that of Transformers.
    model_flags: ClassVar = [
        "--compilation-config",
        json.dumps({"custom_ops": ["none"]}),
        "--kernel-config",
        json.dumps({"ir_op_priority": {"rms_norm": ["native"], "fused_add_rms_norm": ["native"]}}),
        # On a CPU with AMX, the default backend does not take 32-bit weights.
        "--attention-backend=CPU_MLA",
    ]


class TinyCompressed(TinyVllm):
    """Llama with the caches of `compressed_model.py`."""

    config: ClassVar = {"model_type": "llama", "num_hidden_layers": 3}
    model_flags: ClassVar = ["--hf-overrides", json.dumps({"architectures": ["CompressedLlama"]})]


class TinyIndexed(TinyVllm):
    """Llama with the sparse attention of `indexed_model.py`."""

    config: ClassVar = {"model_type": "llama"}
    model_flags: ClassVar = [
        "--hf-overrides",
        json.dumps({"architectures": ["IndexedLlama"], "index_topk": 128}),
    ]
