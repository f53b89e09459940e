"""The KV connector on a release that is not qualified, with a fault that a test can switch.

The file $FAULT_FILE names the fault. The node's own copies stay right, so only logprobs show it.
"""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import starling.vllm
from starling.vllm import releases
from starling.vllm.groups import GroupBlock
from starling.vllm.scheduler import ConnectorScheduler

releases.QUALIFIED = range(1)
_submit = ConnectorScheduler._submit


def _fault() -> str:
    return Path(os.environ["FAULT_FILE"]).read_text()


class StarlingConnector(starling.vllm.StarlingConnector):
    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        super().register_kv_caches(kv_caches)
        self._layers = list(kv_caches.values())

    def get_transfer_results(self, finished_req_ids: set[str]) -> Any:
        results = super().get_transfer_results(finished_req_ids)
        if results.finished_recving and _fault() == "swapped layers":
            first, second = self._layers[-2:]
            original = first.clone()
            first.copy_(second)
            second.copy_(original)
        return results


def _submit_wrong_load(
    self: Any, state: Any, message: Any, blocks: list[GroupBlock], *rest: Any
) -> Any:
    fault = _fault() if message["type"] == "load" else ""
    targets = [block.pages for block in blocks]
    unread = [self._manager.block_pool.null_block]
    if fault == "offset of one block":
        targets = [*targets[1:], unread]
    elif fault == "dropped copy":
        targets[-1] = unread

    blocks = [replace(block, pages=pages) for block, pages in zip(blocks, targets, strict=True)]
    return _submit(self, state, message, blocks, *rest)


ConnectorScheduler._submit = _submit_wrong_load
