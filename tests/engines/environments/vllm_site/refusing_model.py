"""Llama that first runs the checks by which models that need a GPU refuse a KV connector.

The checks are vLLM's own, and see the engine's real `kv_transfer_config`. Only the requirements
that have nothing to do with a connector are met by stand-ins.
"""

import ast
import contextlib
import copy
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import vllm
from vllm.config import VllmConfig
from vllm.model_executor.models.config import UnlimitedOCRForCausalLMConfig
from vllm.model_executor.models.llama import LlamaForCausalLM


def load_source(path: str) -> dict[str, Any]:
    """Runs a module of vLLM, with mocks for the imports and definitions that need a GPU."""
    names: dict[str, Any] = {"__name__": __name__}
    for statement in ast.parse((Path(vllm.__file__).parent / path).read_text()).body:
        try:
            exec(compile(ast.Module([statement], []), path, "exec"), names)
        except Exception:
            for alias in getattr(statement, "names", []):
                names[alias.asname or alias.name] = mock.MagicMock()
    return names


def check_step5(config: VllmConfig) -> None:
    load_source("models/step5/nvidia/model.py")["_verify_step5_dsa_kv_transfer_compatibility"](
        config
    )


def check_step5_amd(config: VllmConfig) -> None:
    load_source("models/step5/amd/checks.py")["verify_kv_transfer_compatibility"](config)


def check_monokernel(model: str, config: VllmConfig) -> None:
    module = load_source(f"models/{model}/nvidia/specialized_decode/__init__.py")
    list_unmet = module["unsupported"]
    module["unsupported"] = lambda it: [need for need in list_unmet(it) if "KV transfer" in need]
    module["cache_dtypes"] = mock.MagicMock()

    config.additional_config = {"decode_backend": "latency_specialized"}
    module["specialized_decode_config"](config)


class CheckPassedError(Exception):
    """Ends a constructor after its checks."""


def check_dfly(config: VllmConfig) -> None:
    speculator = load_source("models/hy_v4/common/dfly_speculator.py")["HYV4DFlySpeculator"]
    config.speculative_config = SimpleNamespace(kv_cache_dtype=None)
    with (
        mock.patch.object(speculator.__base__, "__init__", side_effect=CheckPassedError),
        contextlib.suppress(CheckPassedError),
    ):
        speculator.__init__(mock.Mock(spec=speculator), config, None)


def check_unlimited_ocr(config: VllmConfig) -> None:
    stand_in = mock.MagicMock(lora_config=None, speculative_config=None)
    stand_in.kv_transfer_config = config.kv_transfer_config
    stand_in.parallel_config = config.parallel_config
    stand_in.model_config.quantization = None
    stand_in.cache_config.cache_dtype = "auto"
    stand_in.attention_config.backend = None
    UnlimitedOCRForCausalLMConfig._configure_v2(stand_in)


def check_replayssm(config: VllmConfig) -> None:
    config.cache_config = copy.copy(config.cache_config)
    config.cache_config.use_replayssm = True
    config.mamba_config = type(config.mamba_config)(backend="triton")
    config.model_config = None
    VllmConfig.validate_mamba_cached_kernel(config)


CHECKS = {
    "step5": check_step5,
    "step5-amd": check_step5_amd,
    "deepseek-monokernel": lambda config: check_monokernel("deepseek_v41", config),
    "minimax-monokernel": lambda config: check_monokernel("minimax_m3", config),
    "dfly": check_dfly,
    "unlimited-ocr": check_unlimited_ocr,
    "replayssm": check_replayssm,
}


class RefusingLlama(LlamaForCausalLM):
    def __init__(self, *, vllm_config: VllmConfig, prefix: str = "") -> None:
        # All checks run, so that one start of the engine shows each one's verdict.
        errors = []
        for name, check in CHECKS.items():
            try:
                check(copy.copy(vllm_config))
            except ValueError as error:
                print(f"{name} refuses: {error}", flush=True)
                errors.append(error)
        if errors:
            raise errors[0]
        super().__init__(vllm_config=vllm_config, prefix=prefix)
