"""The class that SGLang loads, and the hooks that it installs.

SGLang's linker interface names pages by SGLang's own hashes, and shows neither requests nor changes
of weights. The linker therefore wraps a few methods of the prefix cache and the scheduler.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from itertools import takewhile
from typing import Any, ClassVar

from sglang.srt.mem_cache.hicache_storage import PoolName
from sglang.srt.mem_cache.unified_cache.unified_cache_linker import (
    LayerWiseLoadCounter,
    UnifiedCacheLinker,
)

from .compatibility import has_hooks
from .connector import Connector
from .fence import needs_idle_cache


class StarlingLinker(UnifiedCacheLinker):
    """Options in `linker_extra_config`:

    - `socket`: the node's `--kv-connector-socket`. Data-parallel rank N > 0 appends `.N`.
    - `timeout_seconds`: how long to wait for a save or load before continuing without the node.
    """

    # In this mode a failed load is recomputed. In the layer-wise mode it fails the request.
    load_mode = "prefetch"
    supported_load_modes = ("prefetch",)

    # Outlives the linker, which SGLang can detach and create again while its pool is in use.
    _connector: ClassVar[Connector | None] = None

    def __init__(
        self,
        server_args: object,
        params: Any,
        *,
        extra_config: dict[str, Any],
        forward_stream: Any,
        **_: object,
    ) -> None:
        if StarlingLinker._connector is None:
            StarlingLinker._connector = Connector(params, extra_config, forward_stream)
            if has_hooks():
                _hook_cache(StarlingLinker._connector)
                _hook_scheduler(StarlingLinker._connector)

        pool = params.token_to_kv_pool_allocator.get_kvcache()
        self.pools = {PoolName.KV: pool}
        is_enabled = StarlingLinker._connector.is_enabled
        self.layer_done_counter = LayerWiseLoadCounter(pool.layer_num) if is_enabled else None

        # `ConnectorScheduler` starts all saves and loads.
        self.saves: deque[Future[bool]] = deque()

    def lookup(self, rid: str, transfers: object) -> list[int]:
        return []

    def num_completed_offloads(self) -> int:
        return len(list(takewhile(Future.done, self.saves)))

    def pop_completed_offload(self) -> bool:
        return self.saves.popleft().result()

    def reset(self) -> None:
        """Keeps the node's tiers, whose blocks are named by the weights that computed them."""
        self.saves.clear()

    close = reset

    def start_layer_wise_loading(self) -> int:
        return -1

    def _decline(self, *args: object, **kwargs: object) -> bool:
        return False

    load = offload = cancel_queued_load = finish_layer_wise_loading = _decline


def _wrap(owner: type) -> Callable[[Callable[..., Any]], None]:
    """Replaces the method of the decorated function's name. Passes it the original first."""

    def install(wrapper: Callable[..., Any]) -> None:
        method = getattr(owner, wrapper.__name__)
        setattr(owner, wrapper.__name__, lambda *args, **kwargs: wrapper(method, *args, **kwargs))

    return install


def _hook_cache(connector: Connector) -> None:
    from sglang.srt.mem_cache.unified_radix_cache import UnifiedRadixCache

    # For a linker that relies on its hashes, SGLang stops sharing the prefixes of prompts with
    # different images. The node has its own hashes.
    UnifiedRadixCache.supports_media_prefix = property(
        lambda cache: getattr(cache, "_enable_media_prefix", False)
    )

    @_wrap(UnifiedRadixCache)
    def init_cache_linker(_: Any, cache: Any, linker: StarlingLinker) -> None:
        # An unsupported engine runs as if its linker were detached.
        if connector.is_enabled:
            from .scheduler import ConnectorScheduler

            cache.linker = ConnectorScheduler(cache, linker, connector)

    @_wrap(UnifiedRadixCache)
    def checkpoint_into_tree(method: Any, cache: Any, request: Any, **kwargs: Any) -> None:
        method(cache, request, **kwargs)
        if cache.linker is not None:
            cache.linker.save_new_pages(request)

    @_wrap(UnifiedRadixCache)
    def check_hicache_events(method: Any, cache: Any) -> None:
        if cache.linker is not None:
            cache.linker.step()
        method(cache)


def _hook_scheduler(connector: Connector) -> None:
    # This module imports the linkers.
    from sglang.srt.managers.scheduler import Scheduler

    def dispatch(cache: Any, handle: Any, request: Any) -> Any:
        if cache.linker is not None and needs_idle_cache(request):
            cache.linker.wait_for_jobs()
        return connector.fence.dispatch(handle, request) if connector.fence else handle(request)

    @_wrap(Scheduler)
    def init_request_dispatcher(method: Any, scheduler: Any) -> None:
        method(scheduler)
        handle = scheduler._request_dispatcher
        scheduler._request_dispatcher = functools.partial(dispatch, scheduler.tree_cache, handle)
