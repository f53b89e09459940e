"""Upper bounds on the lines that the engines could finish in addition to the agents' turns."""

from argparse import Namespace
from typing import NamedTuple

from batch import workload
from batch.jobs import Job
from routers.agents import Turn
from routers.timed_vllm.spec import BLOCK_SIZE


class Limits(NamedTuple):
    # If every step took the whole ITL target, however much KV memory that needs.
    by_time: float
    # If, in addition, no step held more tokens than the device does.
    by_time_and_memory: float


def calculate(args: Namespace, job: Job, turns: list[Turn], seconds: float) -> Limits:
    timing = args.sizes.engine_timing()
    total_ms = args.engines * seconds * 1e3

    def work_ms(prefilled: int, output_tokens: int) -> float:
        # The prefill yields the first token.
        decoded = output_tokens - 1
        return float(prefilled * timing.prefill_token_ms + decoded * timing.decode_sequence_ms)

    def steps_ms(resident: int, decoded: int) -> float:
        """Returns a request's share of its steps' fixed time, if the device is always full."""
        return float(decoded * timing.step_ms * resident / (args.sizes.num_blocks * BLOCK_SIZE))

    line_ms = work_ms(job.prompt_tokens, job.output_tokens)
    agents_ms = sum(
        work_ms(turn.prompt_tokens - turn.outcome.cached_tokens, turn.output_tokens)
        for turn in turns
    )
    target_ms = workload.ITL_TARGET_MS * args.sizes.stride * args.slowdown
    by_time = (total_ms * (1 - timing.step_ms / target_ms) - agents_ms) / line_ms

    line_ms += steps_ms(job.prompt_tokens, job.output_tokens)
    # Sessions may share their tool definitions, so an upper bound must count no memory for those.
    agents_ms += sum(
        steps_ms(max(turn.prompt_tokens - turn.tool_tokens, 0), turn.output_tokens)
        for turn in turns
    )
    return Limits(by_time, min(by_time, (total_ms - agents_ms) / line_ms))
