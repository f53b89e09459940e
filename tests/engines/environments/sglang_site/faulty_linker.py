"""The KV connector with a fault that is planted while the file $FAULT_FILE exists.

- `misplace`: a load leaves its last page unwritten, and writes SGLang's padding page instead.
- `lose`: a load never reaches the node.
- `unfence`: changes of weights are not reported.
"""

import os
from pathlib import Path
from typing import Any

from sglang.srt.models.deepseek_common import attention_backend_handler as mla

from starling.connector.client import Session
from starling.sglang import StarlingLinker
from starling.sglang.fence import WeightFence

__all__ = ["StarlingLinker"]

_send = Session.send
_dispatch = WeightFence.dispatch


def _is_planted(fault: str) -> bool:
    path = Path(os.environ["FAULT_FILE"])
    return path.exists() and path.read_text() == fault


def _send_with_fault(self: Session, message: Any) -> None:
    if message["type"] == "load":
        if _is_planted("lose"):
            return
        if _is_planted("misplace"):
            message["blocks"][-1][2] = [0]
    _send(self, message)


def _dispatch_with_fault(self: WeightFence, handle: Any, request: Any) -> Any:
    return handle(request) if _is_planted("unfence") else _dispatch(self, handle, request)


# The PyTorch-native backend cannot run the expanded form of MLA, which SGLang selects for prefills.
mla.AttentionBackendRegistry.register("torch_native", lambda *_: mla.AttnForwardMethod.MLA)

Session.send = _send_with_fault
WeightFence.dispatch = _dispatch_with_fault
