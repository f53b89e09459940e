"""Exports a worker's KV cache, so that the node can map it.

On a GPU, vLLM's default is its extensible cache, which it maps from chunks of physical memory and
sizes from what is free after its warm-up. That cache is shared as file descriptors. Any other is
one allocation, which is shared through CUDA IPC or as a memfd.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from vllm.distributed.kv_transfer.kv_connector import utils as connector_utils
from vllm.distributed.kv_transfer.kv_connector.v1 import base

from starling.connector import cuda_ipc, shared_memory
from starling.connector.client import logger
from starling.connector.errors import UnsupportedEngineError
from starling.connector.gpu_reservation import GpuReservation
from starling.connector.shared_cache import SharedCache

from . import layout

if TYPE_CHECKING:
    from vllm.config import VllmConfig

# A lower --gpu-memory-utilization leaves the node its memory on GPUs of 20 GiB and more.
MIN_UTILIZATION_TO_RESERVE = 0.95
# The node copies smaller pages as the rows of a pitched copy; see `copy_list.rs`.
MAX_ROW_BYTES = 32 << 10


@dataclass
class RankExport(base.KVConnectorHandshakeMetadata):
    """One worker's KV cache, or the reason why it cannot be shared."""

    # The JSON form of the node's `RankDescription`.
    memory: dict[str, Any] = field(default_factory=dict)
    layers: list[layout.Layer] = field(default_factory=list)
    # The device and the attention backends, which determine the order of the bytes in a page.
    kernels: list[str] = field(default_factory=list)
    # Path under /proc from which the scheduler process opens a CPU cache.
    memfd_path: str | None = None
    boot_id: str = ""
    error: str | None = None


@dataclass
class _ExtensibleCache:
    """The exportable cache of this worker process, from before its allocation."""

    transfer_config: object
    reservation: GpuReservation | None
    shared: SharedCache | None = None


_extensible: _ExtensibleCache | None = None


def declare_access() -> Any:
    """Asks for an exportable cache only once vLLM has decided on an extensible one.

    vLLM also asks before that decision. It refuses to start if the result is `EXPORTS_FD` and it
    then finds a reason against that cache, such as a CPU or --kv-cache-memory-bytes.
    """
    from vllm.config import get_current_vllm_config_or_none
    from vllm.config.kv_transfer import KVCacheAccess

    global _extensible

    # vLLM resolves the layout after its decision. It sets the current configuration while a worker
    # allocates the cache, but no longer when it commits the final size.
    config = get_current_vllm_config_or_none()
    prepared_for = _extensible and _extensible.transfer_config
    if config is not None and config.kv_transfer_config is not prepared_for:
        _extensible = _prepare_extensible_cache(config)
    return KVCacheAccess.IN_PROCESS if _extensible is None else KVCacheAccess.EXPORTS_FD


def _prepare_extensible_cache(config: VllmConfig) -> _ExtensibleCache | None:
    """No other hook runs in a worker before vLLM measures the free memory."""
    cache = config.cache_config
    is_nvidia = config.device_config.device_type == "cuda" and not torch.version.hip
    if not is_nvidia or not cache.enable_extensible_kv_cache or cache.kv_cache_layout is None:
        return None

    from vllm.utils import vmm_driver

    # This also makes the worker's context current.
    if vmm_driver.vmm_unavailable_reason(vmm_driver.MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR):
        return None

    reservation = None
    if (cache.gpu_memory_utilization or 1) >= MIN_UTILIZATION_TO_RESERVE:
        try:
            reservation = GpuReservation()
        except RuntimeError as error:
            logger.warning("Starling: failed to set GPU memory aside for the node: %s", error)
    return _ExtensibleCache(config.kv_transfer_config, reservation)


def choose_layout(config: VllmConfig) -> str | None:
    """Head-major pages can be divided among any number of ranks. MLA has only one head.

    With layers outermost, the node copies a block's small pages with a pitch of one layer, which
    the driver limits to 2 GiB. Blackwell's memory can exceed that, and its kernels take either
    order. vLLM fails to start with blocks outermost if it has to split them for a kernel, and
    groups mixed page sizes differently, so only plain models with the default block size get it.
    """
    model = config.model_config
    if model.use_mla:
        return None

    from vllm.platforms import current_platform

    is_plain = not (
        model.is_hybrid
        or model.get_sliding_window()
        or config.speculative_config
        or config.cache_config.user_specified_block_size
    )
    if not (is_plain and current_platform.is_cuda()):
        return "LBHNC"

    token_values = 2 * model.get_num_kv_heads(config.parallel_config) * model.get_head_size()
    page_bytes = config.cache_config.block_size * token_values * model.dtype.itemsize
    is_blackwell = current_platform.is_device_capability_family(100)
    is_default_size = config.cache_config.block_size == 16
    return "BLHNC" if is_blackwell and is_default_size and page_bytes < MAX_ROW_BYTES else "LBHNC"


def export_cache(
    config: VllmConfig, layers: list[layout.Layer], views: dict[str, torch.Tensor]
) -> RankExport:
    storage = next(iter(views.values())).untyped_storage()
    num_storages = len({view.untyped_storage().data_ptr() for view in views.values()})
    is_extensible = bool(config.cache_config.enable_extensible_kv_cache)
    if num_storages != 1 and not is_extensible:
        raise UnsupportedEngineError("the layers of the KV cache are not in one allocation")

    export = RankExport(layers=layers, boot_id=read_boot_id())
    if storage.device.type == "cpu":
        export.memfd_path = f"/proc/{os.getpid()}/fd/{shared_memory.move_to_memfd(storage)}"
        # The CPU attention kernel, and with it the order within a page, depends on these.
        capability = torch.backends.cpu.get_cpu_capability()
        device = [platform.machine(), capability, torch.cpu._is_amx_tile_supported()]
    else:
        if is_extensible:
            export.memory["cuda"], export.layers = _share_chunks(config, layers, views)
        else:
            export.memory["cuda"] = cuda_ipc.export_allocation(storage.data_ptr(), storage.nbytes())
        device = ["cuda", *torch.cuda.get_device_capability(storage.device)]

    backends = connector_utils.get_current_attn_backends(config)
    page_order = config.cache_config.get_resolved_kv_cache_layout().name[2:]
    export.kernels = [str(device), page_order, *(backend.get_name() for backend in backends)]
    return export


def _share_chunks(
    config: VllmConfig, layers: list[layout.Layer], views: dict[str, torch.Tensor]
) -> tuple[dict[str, object], list[layout.Layer]]:
    """Returns the cache's description, and `layers` with offsets that run through its chunks."""
    if _extensible is None:
        raise UnsupportedEngineError(
            "the driver cannot export vLLM's extensible KV cache; "
            "pass --no-enable-extensible-kv-cache"
        )
    if _extensible.reservation is not None:
        _extensible.reservation.release()
        _extensible.reservation = None

    parallel = config.parallel_config
    socket = config.kv_transfer_config.kv_connector_extra_config["socket"]
    path = os.path.abspath(f"{socket}.{parallel.data_parallel_index}-{parallel.rank}")
    storages = [views[layer.name].untyped_storage() for layer in layers]
    shared = SharedCache(path, {(each.data_ptr(), each.nbytes()) for each in storages})
    _extensible.shared = shared

    return shared.describe(), [
        replace(layer, offset=shared.offset_of(storage.data_ptr()) + layer.offset)
        for layer, storage in zip(layers, storages, strict=True)
    ]


def withdraw_cache() -> None:
    """Lets vLLM free an extensible cache's memory, for a sleep or a weight update."""
    if _extensible is not None and _extensible.shared is not None:
        _extensible.shared.withdraw()


def restore_cache() -> None:
    if _extensible is not None and _extensible.shared is not None:
        _extensible.shared.restore()


def read_boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text()


def open_descriptors(ranks: Sequence[RankExport]) -> list[int]:
    """Returns the file descriptors that go to the node, in the order of the ranks."""
    return [os.open(rank.memfd_path, os.O_RDWR) for rank in ranks if rank.memfd_path]
