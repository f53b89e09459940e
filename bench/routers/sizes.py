"""The two sizes of the agent benchmark: as recorded, and scaled down so that a run takes 90 s."""

from dataclasses import asdict, dataclass, replace

from routers.timed_vllm.spec import BLOCK_SIZE, PAGE_BYTES, Timing

# An 8B model with an FP8 KV cache, on PCIe 4.0 x16, as in `starling bench replay`.
TOKEN_BYTES = 64 << 10
PCIE_BYTES_PER_SECOND = 25e9
COPY_BLOCK_MS = 1e3 * BLOCK_SIZE * TOKEN_BYTES / PCIE_BYTES_PER_SECOND


@dataclass(frozen=True)
class Sizes:
    num_blocks: int
    max_model_len: int
    max_num_batched_tokens: int
    timing: Timing
    prompt_divisor: int
    output_divisor: int
    pause_divisor: float
    warm_up_seconds: float
    seconds: float
    # One step stands for this many, and one output token for as many, which saves CPU time.
    stride: int = 1
    # Steps, copies and pauses take this many times as long, which also does. Results are scaled back.
    slowdown: float = 1

    def stretch(self, stride, slowdown):
        divisors = {"output_divisor": self.output_divisor * stride, "pause_divisor": self.pause_divisor / slowdown}
        return replace(self, stride=stride, slowdown=slowdown, **divisors)

    def engine_timing(self):
        per_step = ("step_ms", "decode_sequence_ms", "context_token_ms")
        terms = {term: value * self.slowdown for term, value in asdict(self.timing).items()}
        return Timing(**terms | {term: terms[term] * self.stride for term in per_step})

    def scale_bandwidth(self, gigabits_per_second):
        """Returns the bytes per second at which the engines' small blocks take as long as real ones."""
        return gigabits_per_second * 1e9 / 8 * PAGE_BYTES / (BLOCK_SIZE * TOKEN_BYTES) / self.slowdown


SIZES = {
    "scaled": Sizes(
        num_blocks=2_048,
        max_model_len=16_384,
        max_num_batched_tokens=2_048,
        timing=Timing(10, 0.05, 0, 0.15, 0, COPY_BLOCK_MS),
        prompt_divisor=16,
        output_divisor=8,
        pause_divisor=20,
        warm_up_seconds=20,
        seconds=70,
    ),
    # The timing is the replay's `analytical` one.
    "real": Sizes(
        num_blocks=32_768,
        max_model_len=262_144,
        max_num_batched_tokens=8_192,
        timing=Timing(7, 0.02, 0.4, 0.03, 0.00005, COPY_BLOCK_MS),
        prompt_divisor=1,
        output_divisor=1,
        pause_divisor=1,
        warm_up_seconds=400,
        seconds=1_200,
    ),
}
