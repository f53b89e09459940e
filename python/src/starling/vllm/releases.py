"""The vLLM releases that the connector supports, and everything in which they differ.

The connector depends on scheduler internals that vLLM changes between minor releases. To add a
release, extend `SUPPORTED` and run `make qualify-vllm VERSION=0.N.0`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from .errors import UnsupportedEngineError

if TYPE_CHECKING:
    from vllm.v1.kv_cache_interface import KVCacheSpec, MambaSpec

# The N of vLLM 0.N.
SUPPORTED = range(32, 36)


@dataclass(frozen=True)
class Release:
    minor: int

    @classmethod
    def parse(cls, version: str) -> Release:
        match = re.match(r"0\.(\d+)\.", version)
        if match is None or int(match[1]) not in SUPPORTED:
            raise UnsupportedEngineError(
                f"vLLM {version} is not supported; install 0.{SUPPORTED[0]} to 0.{SUPPORTED[-1]}: "
                f"pip install 'vllm==0.{SUPPORTED[-1]}.*'"
            )
        return cls(int(match[1]))

    def layer_specs(self, group: Any) -> dict[str, KVCacheSpec]:
        """Returns the cache spec of each layer of one of vLLM's KV cache groups."""
        if self.minor >= 35:
            return dict(group.kv_cache_specs)
        if type(group.kv_cache_spec).__name__ == "UniformTypeKVCacheSpecs":
            return dict(group.kv_cache_spec.kv_cache_specs)
        return dict.fromkeys(group.layer_names, group.kv_cache_spec)

    def state_alignment(self, spec: MambaSpec) -> int:
        """Returns the alignment in bytes of the states within a recurrent layer's page."""
        return int(spec.state_alignment) if self.minor >= 34 else 1

    def caches_stale_states(self, spec: MambaSpec) -> bool:
        """Returns whether the state of a hit within a block can be cached as that block's last."""
        return self.minor < 35 and spec.num_prefill_checkpoint_blocks > 0


def legacy_ipc_access() -> Any:
    """Keeps vLLM from allocating a CUDA cache that legacy IPC cannot export. Called from 0.34."""
    from vllm.config.kv_transfer import KVCacheAccess

    return KVCacheAccess.LEGACY_IPC
