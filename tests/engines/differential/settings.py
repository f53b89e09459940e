"""What a seed selects: a model, a deployment of two workers, and each engine's flags."""

import math
import random
from dataclasses import dataclass
from typing import Literal

Kind = Literal["full", "mla", "compressed", "window", "recurrent", "ring", "replayed"]
# The kinds in each of the connector's groups. vLLM does not cache the others.
GROUP_KINDS: list[set[Kind]] = [{"full", "mla", "compressed"}, {"window"}, {"recurrent"}]

# The kinds of layers in a model, with their block sizes.
ARCHITECTURES: list[dict[Kind, int]] = [
    {"full": 16},
    {"mla": 16},
    {"full": 16, "window": 16},
    {"full": 16, "recurrent": 16},
    {"full": 32, "window": 16},
    {"full": 16, "window": 32},
    {"full": 16, "window": 16, "recurrent": 16},
    {"mla": 16, "recurrent": 16},
    {"full": 32, "recurrent": 32},
    {"full": 16, "window": 8},
    # Like DeepSeek V4, Qwen4, Step 5 and DeepSeek V4.1.
    {"mla": 32, "compressed": 32, "window": 4},
    {"full": 16, "compressed": 16, "ring": 8, "recurrent": 16},
    {"full": 16, "compressed": 16, "ring": 8},
    {"mla": 16, "compressed": 16, "ring": 8, "replayed": 16},
]
# Starting nodes takes longer than running a seed.
SEEDS_PER_DEPLOYMENT = 25
MAX_TENSOR_PARALLEL_SIZE = 4


@dataclass(frozen=True)
class Layer:
    index: int
    kind: Kind
    block_size: int

    @property
    def name(self) -> str:
        return f"model.layers.{self.index}.attn"


@dataclass(frozen=True)
class Model:
    """Everything that determines the bytes of a block."""

    layers: tuple[Layer, ...]
    # vLLM needs a layer of each kind in each stage.
    max_pipeline_stages: int
    num_kv_heads: int
    window: int
    state_type: Literal["MAMBA2", "GDN_ATTN"]
    is_state_dim_first: bool
    # Whether a prefill also writes the recurrent state at its last block boundary.
    has_prefill_checkpoints: bool
    kernel_blocks_per_block: int
    num_draft_tokens: int
    # Set if each rank has its own opaque pages, which only engines of one size can exchange.
    tensor_parallel_size: int | None
    # All uncompressed layers have pages of this many elements, summed over the heads.
    page_elements: int = 1024

    @property
    def block_sizes(self) -> dict[Kind, int]:
        return {layer.kind: layer.block_size for layer in self.layers}

    @property
    def alignment(self) -> int:
        return math.lcm(*self.block_sizes.values())

    @property
    def is_packed(self) -> bool:
        """Whether a block holds pages of different sizes side by side."""
        return "compressed" in self.block_sizes

    @property
    def num_replayed_tokens(self) -> int:
        """How many tokens at the end of a hit vLLM computes again."""
        return self.window if "replayed" in self.block_sizes else 0


@dataclass(frozen=True)
class DeploymentSettings:
    model: Model
    roles: tuple[str, str]
    has_disk: bool
    # Whether the host caches are too small for the blocks of one seed.
    is_host_cache_small: bool


@dataclass(frozen=True)
class EngineSettings:
    tensor_parallel_size: int
    pipeline_parallel_size: int
    async_scheduling: bool
    max_num_batched_tokens: int
    long_prefill_token_threshold: int
    max_num_seqs: int
    prefix_cache_retention_interval: int | None
    prefix_match_unit: int | None
    max_model_len: int
    # Size of the block pool, in sequences of `max_model_len`.
    pool_size: float
    # The node starts a job up to this many engine steps after the connector has sent it.
    max_job_delay: int
    timeout_seconds: float = 600
    # Overrides `pool_size`.
    num_blocks: int | None = None


def deployment_number(seed: int) -> int:
    """Consecutive seeds have different architectures, so that a short run covers all."""
    count = len(ARCHITECTURES)
    return seed // (count * SEEDS_PER_DEPLOYMENT) * count + seed % count


def choose_deployment(number: int) -> DeploymentSettings:
    rng = random.Random(f"deployment {number}")
    roles = [("both", "both"), ("prefill", "decode"), ("both", "both"), ("decode", "prefill")]
    return DeploymentSettings(
        model=_choose_model(rng, ARCHITECTURES[number % len(ARCHITECTURES)]),
        roles=roles[(number + number // len(ARCHITECTURES)) % len(roles)],
        has_disk=rng.random() < 0.6,
        is_host_cache_small=rng.random() < 0.25,
    )


def _choose_model(rng: random.Random, block_sizes: dict[Kind, int]) -> Model:
    # vLLM splits the more numerous kinds of layers into several groups.
    pattern = [*block_sizes] + [rng.choice([*block_sizes])] * rng.choice([0, 0, 1, 2])
    rng.shuffle(pattern)
    num_repeats = 2 if len(pattern) < 4 and rng.random() < 0.4 else 1
    layers = (Layer(at, kind, block_sizes[kind]) for at, kind in enumerate(pattern * num_repeats))
    is_packed = "compressed" in block_sizes
    # vLLM replays whole blocks.
    windows = [16, 32, 64] if "replayed" in block_sizes else [8, 16, 17, 18, 32, 33, 50]

    return Model(
        layers=tuple(layers),
        max_pipeline_stages=num_repeats,
        num_kv_heads=1 if "mla" in block_sizes else rng.choice([1, 2, 4]),
        window=rng.choice(windows),
        state_type=rng.choice(["MAMBA2", "GDN_ATTN"]),
        is_state_dim_first=rng.random() < 0.5,
        has_prefill_checkpoints=rng.random() < 0.5,
        kernel_blocks_per_block=1 if is_packed else rng.choice([1, 1, 2]),
        num_draft_tokens=rng.choice([0, 0, 0, 1, 3]),
        tensor_parallel_size=2 if is_packed and "full" in block_sizes else None,
    )


def choose_engine(rng: random.Random, model: Model, max_model_len: int) -> EngineSettings:
    sparse_kinds = model.block_sizes.keys() & {"window", "recurrent"}
    retention_intervals = [0, 0, None, 2 * model.alignment] if sparse_kinds else [0]
    match_units = [None, 4, 8] if sparse_kinds == {"recurrent"} else [None]
    # Long prompts would otherwise take most of the test's time.
    budgets = [each for each in [12, 16, 24, 32, 50, 64, 128, 512] if each * 8 >= max_model_len]

    return EngineSettings(
        tensor_parallel_size=model.tensor_parallel_size
        or rng.choice([1, 1, 2, 2, MAX_TENSOR_PARALLEL_SIZE]),
        pipeline_parallel_size=rng.choice([1, 1, model.max_pipeline_stages]),
        async_scheduling=rng.random() < 0.7,
        max_num_batched_tokens=rng.choice(budgets),
        long_prefill_token_threshold=rng.choice([0, 0, 0, budgets[0]]),
        max_num_seqs=rng.choice([2, 8, 8, 8]),
        prefix_cache_retention_interval=rng.choice(retention_intervals),
        prefix_match_unit=rng.choice(match_units),
        max_model_len=max_model_len,
        pool_size=rng.choice([1, 1.3, 1.7, 2.5, 2.5, 6]),
        max_job_delay=rng.choice([0, 0, 2, 10]),
    )
