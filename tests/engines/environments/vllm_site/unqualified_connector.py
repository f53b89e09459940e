"""The KV connector on a release that is not qualified, with a fault that a test can switch.

The file $FAULT_FILE names the fault. The node's own copies stay right, so only logprobs show it.
"""

import os
from pathlib import Path
from typing import Any

import starling.vllm
from starling.connector.client import Session
from starling.vllm import releases

releases.QUALIFIED = [(0, 1)]
_send = Session.send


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


def _send_wrong_load(self: Session, message: Any) -> None:
    if message["type"] == "load":
        [(_, _, ids, _)] = message["blocks"]
        # No request reads block 0.
        if _fault() == "offset of one block":
            ids[:] = [*ids[1:], 0]
        elif _fault() == "dropped copy":
            ids[-1] = 0
    _send(self, message)


Session.send = _send_wrong_load
