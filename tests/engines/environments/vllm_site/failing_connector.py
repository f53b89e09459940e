"""The KV connector with a fault that the file $FAULT_FILE names. An error is raised only once."""

import os
from pathlib import Path
from typing import Any
from unittest import mock

import starling.vllm
from starling.vllm.scheduler import ConnectorScheduler

_on_blocks_allocated = ConnectorScheduler.on_blocks_allocated
_step = ConnectorScheduler.step
_is_loading = False
_loaded: set[str] = set()
_indexers: list[Any] = []


def _read_fault() -> str:
    return Path(os.environ["FAULT_FILE"]).read_text()


def _fail_at(fault: str) -> None:
    if _read_fault() == fault:
        Path(os.environ["FAULT_FILE"]).write_text("")
        raise KeyError(fault)


def on_blocks_allocated(self: Any, request: Any, num_external_tokens: int) -> None:
    global _is_loading
    if num_external_tokens:
        _fail_at("before a load")
    _is_loading = num_external_tokens > 0
    _on_blocks_allocated(self, request, num_external_tokens)


def step(self: Any, *arguments: Any) -> Any:
    results = _step(self, *arguments)
    if _is_loading:
        _fail_at("during a load")
    return results


ConnectorScheduler.on_blocks_allocated = on_blocks_allocated
ConnectorScheduler.step = step


class StarlingConnector(starling.vllm.StarlingConnector):
    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        super().register_kv_caches(kv_caches)
        _indexers.extend(cache for name, cache in kv_caches.items() if "indexer" in name)

    def wait_for_save(self) -> None:
        if _read_fault() == "GPU event":
            self._step_events = mock.Mock(**{"record.side_effect": RuntimeError})
        super().wait_for_save()

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        """vLLM calls this again once the load has ended. Its only worker is in this process."""
        if request.request_id in _loaded and _read_fault() == "wrong indexer":
            pages = self._kv_cache_manager.get_block_ids(request.request_id)[0]
            for cache in _indexers:
                cache[pages] *= -1
        if num_external_tokens:
            _loaded.add(request.request_id)
        super().update_state_after_alloc(request, blocks, num_external_tokens)
