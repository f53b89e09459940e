"""What the benchmark measures."""

from dataclasses import dataclass

from overhead import engines
from overhead.hardware import B200, ENCODER_L4, H100, HYBRID_B200, Hardware
from overhead.traffic import AgentTurns, Chats, Embeddings, Traffic


@dataclass(frozen=True)
class Row:
    name: str
    engine: engines.Engine
    hardware: Hardware
    traffic: Traffic
    num_clients: int
    # Longer where TTFT varies more.
    seconds: float
    warm_up_seconds: float
    # A client pauses for up to this long before a request. It is a few steps, so that requests
    # arrive at any phase of a step, and not at the one that a side's own delay would select.
    max_pause_seconds: float
    # These streams fail over before the measurement, and give the row its throughput.
    resumed: AgentTurns | None = None
    num_resumed: int = 0


SHORT = Chats(num_prompt_tokens=256, num_output_tokens=128)
BRIEF = Chats(num_prompt_tokens=256, num_output_tokens=16)
RECURRING = Chats(num_prompt_tokens=1_000, num_output_tokens=48, num_prompts=1_000)
AGENTS = AgentTurns(16, num_history_tokens=32_000, num_new_tokens=500, num_output_tokens=200)
LONG_TURNS = AgentTurns(1, num_history_tokens=50_000, num_new_tokens=100, num_output_tokens=2_000)

ROWS = [
    Row("chat-1", engines.VLLM, H100, BRIEF, 1, 8, 1, 0.02),
    Row("chat-256", engines.VLLM_RUST, H100, SHORT, 256, 20, 3, 0.15),
    Row("chat-256-b200", engines.VLLM_RUST, B200, SHORT, 256, 20, 3, 0.08),
    Row("chat-1024", engines.VLLM_RUST, H100, SHORT, 1_024, 20, 5, 0.45),
    Row("long-1", engines.VLLM, H100, Chats(32_000, 4), 1, 10, 1, 0.02),
    Row("long-8", engines.VLLM, H100, Chats(8_000, 1), 8, 10, 3, 0.35),
    Row("agents", engines.VLLM_WITH_PARSERS, H100, AGENTS, 32, 20, 3, 0.1),
    Row("hybrid", engines.VLLM_RUST_HYBRID, HYBRID_B200, RECURRING, 32, 12, 3, 0.03),
    Row("embeddings", engines.VLLM_ENCODER, ENCODER_L4, Embeddings(400), 64, 8, 2, 0.1),
    Row("failover", engines.VLLM_WITH_PARSERS, H100, BRIEF, 8, 15, 1, 0.12, LONG_TURNS, 32),
    Row("sglang-1", engines.SGLANG, H100, BRIEF, 1, 8, 1, 0.02),
    Row("sglang-256", engines.SGLANG, H100, SHORT, 256, 20, 3, 0.15),
]
