"""vLLM servers for models with random weights, whose steps take milliseconds on a CPU."""

import hashlib
import json
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any, ClassVar

from .engines import Vllm
from .paths import ENGINES, model_dir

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

# Runs in vLLM's environment, which has PyTorch.
WRITE_CHECKPOINT = """
import json, sys, transformers
transformers.set_seed(0)
config = transformers.AutoConfig.for_model(**json.loads(sys.argv[1]))
transformers.AutoModelForCausalLM.from_config(config).float().save_pretrained(sys.argv[2])
"""


class TinyVllm(Vllm):
    config: ClassVar[dict[str, Any]]

    @classmethod
    def checkpoint(cls) -> str:
        """Builds the model on first use."""
        config = json.dumps(BASE_CONFIG | cls.config)
        directory = ENGINES / "tiny-models" / hashlib.sha256(config.encode()).hexdigest()[:16]
        if directory.exists():
            return str(directory)

        directory.parent.mkdir(parents=True, exist_ok=True)
        partial = Path(tempfile.mkdtemp(dir=directory.parent))
        subprocess.run([cls.python(), "-c", WRITE_CHECKPOINT, config, partial], check=True)
        for name in ["tokenizer.json", "tokenizer_config.json"]:
            shutil.copyfile(model_dir() / name, partial / name)
        return str(partial.rename(directory))


class TinyLlama(TinyVllm):
    config: ClassVar = {"model_type": "llama"}


class TinyGptOss(TinyVllm):
    """A hybrid model, with a sliding-window and a full-attention KV cache group."""

    config: ClassVar = {
        "model_type": "gpt_oss",
        "layer_types": ["sliding_attention", "full_attention"],
        "sliding_window": 128,
        "num_local_experts": 4,
        "num_experts_per_tok": 2,
    }
