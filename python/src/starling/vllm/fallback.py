"""The level `engine-tier`: vLLM's own host tier, if the node cannot share the KV cache.

The scheduler and every worker decide by themselves, and must agree. The decision therefore uses
only the configuration that they have in common.
"""

from __future__ import annotations

import copy
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.config import build_offloading_config
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.platforms import current_platform

from starling.connector.client import logger

from .compatibility import check_backends

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig

    from .connector import StarlingConnector


@dataclass
class TierSize(base.KVConnectorHandshakeMetadata):
    num_bytes: int


def can_offload(config: VllmConfig, cache: KVCacheConfig, num_bytes: int) -> bool:
    # A model whose attention is not causal has no prefix cache. HiSparse has a host pool already.
    if not config.cache_config.enable_prefix_caching or cache.hisparse_host_num_blocks:
        return False
    # A host tier would preserve the unwritten blocks that this policy can leave cached.
    if config.scheduler_config.policy == "priority":
        return False
    if not config.cache_config.get_resolved_kv_cache_layout().is_block_compact:
        return False

    try:
        build_offloading_config(_with_tier(config, num_bytes), cache)
    except Exception as error:  # vLLM refuses with assertions as well as errors.
        logger.warning("Starling: vLLM cannot offload this model's KV cache: %r", error)
        return False
    return has_copy_kernels()


def has_copy_kernels() -> bool:
    return bool(current_platform.is_cuda_alike() or current_platform.is_xpu())


class FallbackConnector(OffloadingConnector):
    """`reporter` is a connector that has stepped down, and only reports changes of weights."""

    def __init__(
        self, config: VllmConfig, cache: KVCacheConfig, num_bytes: int, reporter: StarlingConnector
    ) -> None:
        super().__init__(_with_tier(config, num_bytes), reporter.role, cache)
        self._num_bytes = num_bytes
        self._reporter = reporter

    @property
    def weight_fence(self) -> Any:
        return self._reporter.weight_fence

    def register_kv_caches(self, kv_caches: dict[str, Any]) -> None:
        # Only workers know their backends, so this stops the start. A node then tries without.
        check_backends(get_current_attn_backends(self._vllm_config))
        super().register_kv_caches(kv_caches)

    def get_handshake_metadata(self) -> TierSize:
        return TierSize(self._num_bytes)

    def set_xfer_handshake_metadata_pp_aware(self, metadata: dict[Any, TierSize]) -> None:
        # Each machine sizes its own memory, and the scheduler must not address more than any has.
        smallest = min(each.num_bytes for each in metadata.values())
        if smallest < self._num_bytes:
            self._num_bytes = smallest
            config = _with_tier(self._vllm_config, smallest)
            resized = OffloadingConnector(config, self.role, self._kv_cache_config)
            self.connector_scheduler = resized.connector_scheduler
            self.bind_kv_cache_manager(self._kv_cache_manager)

        self._reporter.report_engine_tier(self._num_bytes)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> Any:
        self._reporter.build_connector_meta(scheduler_output)
        return super().build_connector_meta(scheduler_output)

    def shutdown(self) -> None:
        self._reporter.shutdown()
        super().shutdown()


def _with_tier(config: VllmConfig, num_bytes: int) -> VllmConfig:
    """vLLM's connector refuses the options of Starling's."""
    config = copy.copy(config)
    config.kv_transfer_config = copy.copy(config.kv_transfer_config)
    config.kv_transfer_config.kv_connector_extra_config = {"cpu_bytes_to_use": num_bytes}
    return config
