"""The KV connector with a planted fault, which shows that a test can detect a wrong block.

Of each checkpoint, the oldest block is saved from the pages of the first sequence that had one.
The node's self-check is spared, because it would turn the connector off.
"""

from dataclasses import replace
from typing import Any

from starling.vllm import StarlingConnector
from starling.vllm.groups import BlockRun
from starling.vllm.scheduler import ConnectorScheduler

__all__ = ["StarlingConnector"]

FIRST_SELF_CHECK_SEQUENCE = 1 << 62

_submit_save = ConnectorScheduler._submit_save
_first_blocks: dict[int, BlockRun] = {}


def _submit_wrong_save(self: Any, state: Any, runs: list[BlockRun], end: int) -> None:
    def misplace(run: BlockRun) -> list[BlockRun]:
        group = self._groups[run.group]
        boundary = state.request.num_prompt_tokens // group.block_size * group.block_size
        oldest = group.needed_blocks(boundary).start
        if run.group == 0 or not run.start <= oldest < run.start + len(run):
            return [run]

        before, rest = run.split(oldest)
        block, after = rest.split(oldest + 1)
        wrong = replace(block, tables=_first_blocks.setdefault(run.group, block).tables)
        return [before, wrong, after]

    if state.sequence.id < FIRST_SELF_CHECK_SEQUENCE:
        runs = [part for run in runs for part in misplace(run)]
    _submit_save(self, state, runs, end)


ConnectorScheduler._submit_save = _submit_wrong_save
