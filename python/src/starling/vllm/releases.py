"""The vLLM releases that the connector supports, and everything in which they differ.

The connector depends on scheduler internals that vLLM changes between minor releases. A newer
release is used if it passes the node's self-check. To qualify it, extend `QUALIFIED` and run
`make qualify-vllm VERSION=0.N.0`.
"""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from starling.connector.errors import UnsupportedEngineError

if TYPE_CHECKING:
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheSpec, MambaSpec

# The N of vLLM 0.N.
QUALIFIED = range(32, 37)


@dataclass(frozen=True)
class Release:
    minor: int
    major: int = 0

    @classmethod
    def parse(cls, version: str) -> Release:
        match = re.match(r"(\d+)\.(\d+)\.", version)
        if match is None or (int(match[1]), int(match[2])) < (0, QUALIFIED[0]):
            raise UnsupportedEngineError(
                f"vLLM {version} is not supported; install 0.{QUALIFIED[0]} or newer: "
                f"pip install 'vllm==0.{QUALIFIED[-1]}.*'"
            )
        return cls(major=int(match[1]), minor=int(match[2]))

    @property
    def is_qualified(self) -> bool:
        return self.major == 0 and self.minor in QUALIFIED

    def layer_specs(self, group: Any) -> dict[str, KVCacheSpec]:
        """Returns the cache spec of each layer of one of vLLM's KV cache groups."""
        if hasattr(group, "kv_cache_specs"):
            return dict(group.kv_cache_specs)
        if type(group.kv_cache_spec).__name__ == "UniformTypeKVCacheSpecs":
            return dict(group.kv_cache_spec.kv_cache_specs)
        return dict.fromkeys(group.layer_names, group.kv_cache_spec)

    def group_policy(self, group: Any) -> tuple[type, int]:
        """Returns the class of a KV cache group's manager, and the group's block size."""
        # From 0.35.
        if hasattr(group, "manager_cls"):
            return group.manager_cls, group.block_size

        from vllm.v1.kv_cache_spec_registry import KVCacheSpecRegistry

        spec = next(iter(self.layer_specs(group).values()), group.kv_cache_spec)
        return KVCacheSpecRegistry.get_manager_class(spec, group.role), spec.block_size

    def count_replayed_tokens(self, group: Any) -> int:
        """Returns how many tokens at the end of a hit vLLM recomputes to rebuild a group."""
        return int(getattr(group, "kv_cache_spec", group).prefix_replay_tokens)

    def state_alignment(self, spec: MambaSpec) -> int:
        """Returns the alignment in bytes of the states within a recurrent layer's page."""
        # 0.34 added `state_alignment`, and 0.36 renamed it.
        return int(getattr(spec, "component_alignment", getattr(spec, "state_alignment", 1)))

    def caches_stale_states(self, spec: MambaSpec) -> bool:
        """Returns whether the state of a hit within a block can be cached as that block's last."""
        return (self.major, self.minor) < (0, 35) and spec.num_prefill_checkpoint_blocks > 0


def detached_checkpoints(step: SchedulerOutput) -> dict[str, dict[int, int]]:
    """Returns the IDs of the pages that get a state from within a prefill, by request and table.

    From 0.36, these pages are in no block table.
    """
    pages: dict[str, dict[int, int]] = {}
    for table, requests in (getattr(step, "mamba_prefill_checkpoints", None) or {}).items():
        for request_id, (_, block_id) in requests.items():
            pages.setdefault(request_id, {})[table] = block_id
    return pages


def routed_experts_connector() -> Any:
    """Returns the scheduler's class that selects the routed experts to return, if there is one."""
    module = sys.modules.get("vllm.distributed.aux_output_connector.connector")
    connector_class = getattr(module, "AuxOutputSchedulerConnector", None)
    return connector_class if hasattr(connector_class, "_emit_start") else None


def v1_request_state(config: Any) -> Any:
    """Returns model runner V1's class for a request, or None with V2, the only runner of 0.36."""
    if getattr(config, "use_v2_model_runner", True):
        return None

    from vllm.v1.worker.gpu_input_batch import CachedRequestState

    return CachedRequestState


def describe_capacity_cost(config: Any) -> str | None:
    """Returns a warning if legacy IPC has lowered vLLM's default memory budget, as from 0.34."""
    cache = config.cache_config
    if config.device_config.device_type != "cuda":
        return None
    if getattr(cache, "enable_extensible_kv_cache", None) is not False:
        return None

    sizes = ("gpu_memory_utilization", "kv_cache_memory_bytes", "num_gpu_blocks_override")
    if any(getattr(cache, name, None) is not None for name in sizes):
        return None

    share = getattr(cache, "resolved_gpu_memory_utilization", 0.92)
    return (
        "the connector turns off vLLM's extensible KV cache, so --gpu-memory-utilization defaults "
        f"to {share} instead of 1.0 and the KV cache loses up to {1 - share:.0%} of each GPU's "
        "memory; set that flag, leaving room for the node's CUDA context and transfer buffer"
    )


def legacy_ipc_access() -> Any:
    """Keeps vLLM from allocating a CUDA cache that legacy IPC cannot export. Called from 0.34."""
    from vllm.config.kv_transfer import KVCacheAccess

    return KVCacheAccess.LEGACY_IPC
