"""The models and GPUs that the timed engines stand for. Times are estimated from data sheets."""

from dataclasses import dataclass

from routers.timed_vllm.spec import Timing

# vLLM's default on GPUs, and the page size that Starling's plugin gives SGLang.
PAGE_TOKENS = 16
# Names the entry of `HARDWARE` that the engine's process runs on.
VARIABLE = "TIMED_HARDWARE"


@dataclass(frozen=True)
class Hardware:
    name: str
    num_pages: int
    timing: Timing
    # vLLM's defaults for this GPU.
    max_num_batched_tokens: int
    max_num_seqs: int = 1_024


def estimate_timing(
    step_ms: float,
    token_ms: float,
    attention_million_ms: float,
    token_kib: float,
    memory_tb_per_second: float,
    pcie_gb_per_second: float,
) -> Timing:
    """A decoding sequence costs one token's arithmetic, and a read of its KV cache."""
    token_bytes = token_kib * 1_024
    return Timing(
        step_ms=step_ms,
        prefill_token_ms=token_ms,
        attention_million_ms=attention_million_ms,
        decode_sequence_ms=token_ms,
        context_token_ms=token_bytes / memory_tb_per_second / 1e9,
        copy_block_ms=PAGE_TOKENS * token_bytes / pcie_gb_per_second / 1e6,
    )


H100 = Hardware("Llama 70B, 8 × H100", 90_000, estimate_timing(14, 0.04, 0.7, 320, 24, 200), 8_192)
# With an FP8 cache.
B200 = Hardware("Llama 70B, 8 × B200", 480_000, estimate_timing(9, 0.02, 0.3, 160, 56, 400), 16_384)
# Half of the layers have a sliding window. Their pages are counted apart from the others'.
HYBRID_B200 = Hardware(
    "gpt-oss-120b, B200", 190_000, estimate_timing(6, 0.03, 0.4, 36, 7, 50), 16_384
)
ENCODER_L4 = Hardware("BGE-large, L4", 0, Timing(4, 0.015, 2, 0, 0, 0), 2_048, max_num_seqs=256)

HARDWARE = {each.name: each for each in (H100, B200, HYBRID_B200, ENCODER_L4)}
