"""The KV connector with a planted fault, which shows that a test can detect a wrong block.

Of each checkpoint, the oldest block is saved from the pages of the first sequence that had one.
The node's self-check is spared, because it would turn the connector off.
"""

from dataclasses import replace
from typing import Any

from starling.vllm import StarlingConnector
from starling.vllm.groups import GroupBlock
from starling.vllm.scheduler import ConnectorScheduler

__all__ = ["StarlingConnector"]

FIRST_SELF_CHECK_SEQUENCE = 1 << 62

_submit_save = ConnectorScheduler._submit_save
_first_blocks: dict[int, GroupBlock] = {}


def _submit_wrong_save(self: Any, state: Any, blocks: list[GroupBlock], end: int) -> None:
    def misplace(block: GroupBlock) -> GroupBlock:
        group = self._groups[block.group]
        boundary = state.request.num_prompt_tokens // group.block_size * group.block_size
        if block.group == 0 or block.index != group.needed_blocks(boundary).start:
            return block
        return replace(block, pages=_first_blocks.setdefault(block.group, block).pages)

    if state.sequence < FIRST_SELF_CHECK_SEQUENCE:
        blocks = [misplace(block) for block in blocks]
    _submit_save(self, state, blocks, end)


ConnectorScheduler._submit_save = _submit_wrong_save
