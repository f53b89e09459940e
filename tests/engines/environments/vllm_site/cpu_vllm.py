"""vLLM's command line for tests on a CPU: `python -m cpu_vllm serve …`.

It makes the official wheels run without Triton, restores the GPU defaults that vLLM's CPU platform
turns off, and forks vLLM's processes, so that they import nothing again and inherit these changes.
The scheduler, the KV cache manager and the attention kernels are unchanged.
"""

import contextlib
import os
import sys
from typing import Any
from unittest import mock

import torch
import vllm
from vllm.entrypoints.cli.main import main
from vllm.model_executor.layers.mamba.mamba_mixer2 import MambaMixer2
from vllm.model_executor.models import registry
from vllm.platforms import CpuArchEnum
from vllm.platforms.cpu import CpuPlatform

# From 0.34, x86 CPUs need triton-cpu, which is not on PyPI. Other CPUs get a model runner without.
NEEDS_TRITON = vllm.__version_tuple__ >= (0, 34)


def use_standalone_model_runner() -> None:
    import cpu_model_runner_ops
    from vllm import _cpu_ops

    CpuPlatform.uses_standalone_cpu_model_runner = classmethod(lambda _: True)
    for name in cpu_model_runner_ops.__all__:
        setattr(_cpu_ops, name, getattr(cpu_model_runner_ops, name))


def repair_slot_mapping() -> None:
    """In 0.32.0, the stand-in for this Triton kernel expects other arguments than it gets."""
    from vllm.utils import cpu_triton_utils

    def compute_slot_mapping(*arguments: Any) -> None:
        _, _, query_starts, positions, table, _, slots, block_size, *_ = arguments
        kernel = torch.ops._C.compute_slot_mapping_kernel_impl
        kernel(query_starts, positions, table, slots, block_size)

    cpu_triton_utils._compute_slot_mapping_kernel_impl = compute_slot_mapping


def adapt_prefill_checkpoints() -> None:
    """Recurrent layers promise checkpoints from within a step, which the kernels cannot export."""
    if vllm.__version_tuple__ >= (0, 36):
        import cpu_checkpoints

        cpu_checkpoints.install()
    else:
        del MambaMixer2.get_kv_cache_spec


def keep_gpu_defaults() -> None:
    update_config = CpuPlatform.check_and_update_config
    not_x86 = mock.patch.object(CpuPlatform, "get_cpu_architecture", lambda: CpuArchEnum.OTHER)

    def check_and_update_config(config: Any) -> None:
        settings = [
            (config.parallel_config, "distributed_executor_backend"),
            (config.scheduler_config, "async_scheduling"),
            # These three are overridden for MLA.
            (config.scheduler_config, "enable_chunked_prefill"),
            (config.scheduler_config, "max_num_batched_tokens"),
            (config.cache_config, "enable_prefix_caching"),
        ]
        values = [getattr(*setting) for setting in settings]
        with not_x86 if NEEDS_TRITON else contextlib.nullcontext():
            update_config(config)

        for setting, value in zip(settings, values, strict=True):
            setattr(*setting, value)
        os.environ["VLLM_WORKER_MULTIPROC_METHOD"] = "fork"

    CpuPlatform.check_and_update_config = staticmethod(check_and_update_config)


if __name__ == "__main__":
    if not NEEDS_TRITON:
        repair_slot_mapping()
    # Triton's interpreter can run the GPU model runner, slowly. Only that has speculative decoding.
    elif "TRITON_INTERPRET" not in os.environ:
        use_standalone_model_runner()
    keep_gpu_defaults()
    adapt_prefill_checkpoints()
    registry.ModelRegistry.register_model("CompressedLlama", "compressed_model:CompressedLlama")
    registry.ModelRegistry.register_model("IndexedLlama", "indexed_model:IndexedLlama")
    registry.ModelRegistry.register_model("RefusingLlama", "refusing_model:RefusingLlama")

    if "EMULATE_OFFLOADING" in os.environ:
        import cpu_offloading

        cpu_offloading.enable_fallback(os.environ["EMULATE_OFFLOADING"])

    if "--enable-return-routed-experts" in sys.argv:
        import cpu_routed_experts

        cpu_routed_experts.install()

    if "SCRIPT_DIR" in os.environ:
        import scripted_worker

        scripted_worker.install()

    # The subprocess only keeps CUDA from being initialized.
    registry._run_in_subprocess = lambda function: function()

    main()
