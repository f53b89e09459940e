"""Configures vLLM's `EngineCore` for the stand-in model."""

import copy
import json
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import tokenizers
import torch
import vllm.envs
from vllm import ModelRegistry, config
from vllm.model_executor.layers.attention_layer_base import AttentionLayerBase
from vllm.model_executor.models.interfaces import SupportsPP
from vllm.v1.engine.core import EngineCore

from .executor import LateExecutor
from .model import StandInModel
from .settings import MAX_TENSOR_PARALLEL_SIZE, EngineSettings, Model
from .tokens import NUM_PLAIN_TOKENS

CONTEXT_LENGTH = 1024


class StandInForCausalLM(torch.nn.Module, SupportsPP):
    """vLLM inspects a model's class to configure itself. Nothing calls these methods."""

    def __init__(self, vllm_config: Any, prefix: str = "") -> None: ...
    def embed_input_ids(self, input_ids: Any) -> None: ...
    def forward(self, input_ids: Any, positions: Any, intermediate_tensors: Any) -> None: ...
    def compute_logits(self, hidden_states: Any) -> None: ...
    def make_empty_intermediate_tensors(self) -> None: ...


class StandInAttention(AttentionLayerBase):
    """Serves as its own backend, whose name the connector reports."""

    def get_attn_backend(self) -> Any:
        return self

    def get_name(self) -> str:
        return "STAND_IN"

    def supports_kv_connector(self) -> bool:
        return True

    full_cls_name = get_kv_cache_spec = get_kv_cache_config = get_name


ModelRegistry.register_model(StandInForCausalLM.__name__, StandInForCausalLM)


def write_checkpoint(model: Model, directory: Path) -> None:
    """Writes the files that vLLM and the nodes read. The tokenizer has a token for each byte."""
    architecture = {
        "architectures": [StandInForCausalLM.__name__],
        "model_type": "llama",
        "dtype": "float32",
        "hidden_size": 64,
        "num_hidden_layers": len(model.layers),
        "num_attention_heads": MAX_TENSOR_PARALLEL_SIZE,
        "num_key_value_heads": model.num_kv_heads,
        "max_position_embeddings": CONTEXT_LENGTH,
        "vocab_size": NUM_PLAIN_TOKENS + 1,
        "bos_token_id": NUM_PLAIN_TOKENS,
        "eos_token_id": NUM_PLAIN_TOKENS,
    }
    if "mla" in model.block_sizes:
        architecture.update(model_type="deepseek_v3", num_key_value_heads=MAX_TENSOR_PARALLEL_SIZE)
    directory.mkdir()
    (directory / "config.json").write_text(json.dumps(architecture))

    alphabet = sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet())
    vocabulary = {token: number for number, token in enumerate(alphabet)}
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, []))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = tokenizers.decoders.ByteLevel()
    tokenizer.add_special_tokens(["<eos>"])
    tokenizer.save(str(directory / "tokenizer.json"))


def import_lazy_modules(model: Model) -> None:
    """vLLM imports hundreds of modules for its first configuration, which forks need not repeat."""
    with tempfile.TemporaryDirectory() as directory:
        write_checkpoint(model, Path(directory, "model"))
        config.ModelConfig(f"{directory}/model", skip_tokenizer_init=True)


class EngineFactory:
    """Starts engines for one model. vLLM caches settings, so a process can have only one."""

    def __init__(self, model: Model, checkpoint: Path) -> None:
        os.environ["VLLM_SSM_CONV_STATE_LAYOUT"] = "DS" if model.is_state_dim_first else "SD"
        vllm.envs.disable_envs_cache()
        self.model = model
        self._model_config = config.ModelConfig(str(checkpoint), skip_tokenizer_init=True)

    def start(
        self,
        settings: EngineSettings,
        socket: Path | None,
        runner: StandInModel,
        before_step: Callable[[], None],
    ) -> EngineCore:
        """Without `socket`, the engine has no connector."""

        def create_executor(vllm_config: config.VllmConfig) -> LateExecutor:
            return LateExecutor(vllm_config, self.model, settings, runner, before_step)

        return EngineCore(self._configure(settings, socket), create_executor, False)

    def _configure(self, settings: EngineSettings, socket: Path | None) -> config.VllmConfig:
        model_config = copy.copy(self._model_config)
        model_config.max_model_len = settings.max_model_len
        parallel_config = config.ParallelConfig(
            tensor_parallel_size=settings.tensor_parallel_size,
            pipeline_parallel_size=settings.pipeline_parallel_size,
            distributed_executor_backend=LateExecutor,
        )
        scheduler_config = config.SchedulerConfig(
            max_model_len=settings.max_model_len,
            is_encoder_decoder=False,
            max_num_seqs=settings.max_num_seqs,
            max_num_batched_tokens=settings.max_num_batched_tokens,
            long_prefill_token_threshold=settings.long_prefill_token_threshold,
            async_scheduling=settings.async_scheduling,
        )
        transfer_config = config.KVTransferConfig(
            kv_connector="StarlingConnector",
            kv_connector_module_path="starling.vllm",
            kv_role="kv_both",
            kv_load_failure_policy="recompute",
            kv_connector_extra_config={
                "socket": str(socket),
                "timeout_seconds": settings.timeout_seconds,
            },
        )

        vllm_config = config.VllmConfig(
            model_config=model_config,
            cache_config=self._configure_cache(settings),
            parallel_config=parallel_config,
            scheduler_config=scheduler_config,
            load_config=config.LoadConfig(load_format="dummy"),
            compilation_config=config.CompilationConfig(mode=0),
            speculative_config=self._configure_drafts(model_config, parallel_config),
            kv_transfer_config=transfer_config if socket else None,
        )
        vllm_config.compilation_config.static_forward_context["attention"] = StandInAttention()
        return vllm_config

    def _configure_cache(self, settings: EngineSettings) -> config.CacheConfig:
        sizes = self.model.block_sizes
        interval = settings.prefix_cache_retention_interval
        return config.CacheConfig(
            block_size=sizes.get("full") or sizes["mla"],
            mamba_block_size=sizes.get("recurrent"),
            enable_prefix_caching=True,
            # vLLM cannot retain recurrent states periodically.
            prefix_cache_retention_interval=None if interval and "recurrent" in sizes else interval,
            prefix_match_unit=settings.prefix_match_unit,
        )

    def _configure_drafts(self, model_config: Any, parallel_config: Any) -> Any:
        if not self.model.num_draft_tokens:
            return None
        return config.SpeculativeConfig(
            method="ngram_gpu",
            num_speculative_tokens=self.model.num_draft_tokens,
            target_model_config=model_config,
            target_parallel_config=parallel_config,
        )
