"""`vllm` on a CPU, with the defaults of the GPU that it stands for.

These are not flags, because Starling would read them, and a user who keeps the defaults has none.
"""

import os
import runpy

from vllm.engine.arg_utils import EngineArgs
from vllm.usage.usage_lib import UsageContext
from vllm.v1.attention.backends.cpu_attn import CPUAttentionBackend

from overhead.hardware import HARDWARE, PAGE_TOKENS, VARIABLE


def main() -> None:
    gpu = HARDWARE[os.environ[VARIABLE]]
    defaults = (
        dict.fromkeys(UsageContext, gpu.max_num_batched_tokens),
        dict.fromkeys(UsageContext, gpu.max_num_seqs),
    )
    EngineArgs.get_batch_defaults = lambda *_: defaults
    # The CPU's attention kernel needs larger pages, but never runs.
    CPUAttentionBackend.get_supported_kernel_block_sizes = lambda *_, **__: [PAGE_TOKENS]

    runpy.run_module("cpu_vllm", run_name="__main__")
