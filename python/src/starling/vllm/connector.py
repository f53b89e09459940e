"""vLLM's connector hooks.

Each worker exports its KV cache once. The scheduler registers all of them with the node and from
then on exchanges only block numbers. If the engine is unsupported, the connector only reports
changes of weights, and both the engine and the node log the reason. See also `fallback.py`.
"""

from __future__ import annotations

import os
import platform
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
import vllm
from vllm.distributed.kv_transfer.kv_connector import utils as connector_utils
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.v1.request import RequestStatus

from starling.connector import cuda_ipc, shared_memory
from starling.connector.client import Message, NodeClient, logger
from starling.connector.errors import UnsupportedEngineError
from starling.connector.jobs import DEFAULT_TIMEOUT_SECONDS
from starling.connector.state import EngineState

from . import compatibility, layout, releases, resume, write_back
from .fence import WeightFence, wrap_engine_core
from .groups import UncachedGroups, combine_groups
from .releases import Release
from .scheduler import ConnectorScheduler, LoadResults
from .weights import create_loader

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.outputs import KVConnectorOutput
    from vllm.v1.request import Request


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
class StepMetadata(base.KVConnectorMetadata):
    """vLLM takes load results from the output of a step, so the workers echo them."""

    loads: LoadResults | None
    # Selects the GPU event that marks the end of the step.
    step: int = 0


class StarlingConnector(base.KVConnectorBase_V1, base.SupportsHMA):
    """Options in `kv_connector_extra_config`:

    - `socket`: the node's `--kv-connector-socket`. Data-parallel rank N > 0 appends `.N`.
    - `timeout_seconds`: how long to wait for a save or load before continuing without the node.
    - `fallback_bytes`: the size of vLLM's own host tier, which an unsupported engine gets instead.
    """

    _has_fallback = False

    def __new__(
        cls, vllm_config: VllmConfig, role: base.KVConnectorRole, kv_cache_config: KVCacheConfig
    ) -> Any:
        """vLLM fixes a connector's class before it knows the model's KV cache."""
        connector = super().__new__(cls)
        num_bytes = vllm_config.kv_transfer_config.kv_connector_extra_config.get("fallback_bytes")
        if not num_bytes or not _needs_fallback(vllm_config, kv_cache_config):
            return connector

        # A change in vLLM's offloading modules must not stop the engines that do not use them.
        from .fallback import FallbackConnector, can_offload

        if not can_offload(vllm_config, kv_cache_config, num_bytes):
            return connector

        connector._has_fallback = True
        cls.__init__(connector, vllm_config, role, kv_cache_config)
        return FallbackConnector(vllm_config, kv_cache_config, num_bytes, connector)

    def __init__(
        self, vllm_config: VllmConfig, role: base.KVConnectorRole, kv_cache_config: KVCacheConfig
    ) -> None:
        super().__init__(vllm_config, role, kv_cache_config)

        options = vllm_config.kv_transfer_config.kv_connector_extra_config
        self._socket = options.get("socket")
        if not isinstance(self._socket, str):
            raise ValueError(
                'set "kv_connector_extra_config":{"socket":"PATH"} in --kv-transfer-config, '
                "where PATH is the Starling node's --kv-connector-socket"
            )

        self._timeout_seconds = options.get("timeout_seconds", DEFAULT_TIMEOUT_SECONDS)
        if not isinstance(self._timeout_seconds, int | float) or self._timeout_seconds <= 0:
            raise ValueError("timeout_seconds in --kv-transfer-config must be a positive number")

        self._client: NodeClient | None = None
        self._scheduler: ConnectorScheduler | None = None
        self._export: RankExport | None = None
        self._metadata = StepMetadata(None)
        self._step_events: cuda_ipc.StepEvents | None = None
        self._disabled_reason: str | None = None
        # None if changes of weights cannot be seen. The node then polls for them.
        self._state: EngineState | None = None

        try:
            if rank := vllm_config.parallel_config.data_parallel_index:
                self._socket = f"{self._socket}.{rank}"
            self._release = Release.parse(vllm.__version__)
            if role == base.KVConnectorRole.SCHEDULER:
                self._install_fence()
                if cost := releases.describe_capacity_cost(vllm_config):
                    logger.warning("Starling: %s", cost)
            self._install_resume_hook()
            _check_engine(vllm_config, kv_cache_config)
            compatibility.check_states(self._release, vllm_config, kv_cache_config)
        except Exception as error:  # An exception in a hook stops the engine.
            self._disable(_describe_error(error))

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: VllmConfig) -> str | None:
        """Head-major pages can be divided among any number of ranks. MLA has only one head."""
        return None if vllm_config.model_config.use_mla else "LBHNC"

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: object) -> Any:
        return releases.legacy_ipc_access()

    @classmethod
    def supports_lookahead_block_hashes(cls, kv_transfer_config: object) -> bool:
        """The node's block hashes do not cover the tokens that a draft model looks ahead to."""
        return False

    def _install_fence(self) -> None:
        # This module imports the connectors.
        from vllm.v1.engine.core import EngineCore

        wrap_engine_core(EngineCore)
        write_back.track_engine_cores(EngineCore)

        config = self._vllm_config
        loader = create_loader(config.model_config, config.load_config.load_format)
        self._state = EngineState(
            loader.startup_source, compatibility.describe_configuration(config)
        )
        self.weight_fence = WeightFence(
            self._state, loader, self._announce, self._release_blocks, self._write_back
        )

    def _install_resume_hook(self) -> None:
        if self.role == base.KVConnectorRole.SCHEDULER:
            from vllm.v1.engine.core import EngineCore

            resume.wrap_preprocessing(EngineCore)
            if (connector_class := releases.routed_experts_connector()) is not None:
                resume.wrap_routed_experts(connector_class)
        elif (state_class := releases.v1_request_state(self._vllm_config)) is not None:
            resume.wrap_request_state(state_class)

    def _announce(self) -> None:
        if self._client is not None and self._state is not None:
            self._client.announce(self._state.report, self._timeout_seconds)

    def _write_back(self) -> None:
        if self._scheduler is not None:
            self._scheduler.write_back_all()

    def _release_blocks(self, core: Any) -> None:
        if self._scheduler is not None and (loaded := self._scheduler.release_blocks()):
            # The node resubmits aborted requests.
            aborted = core.scheduler.finish_requests(loaded, RequestStatus.FINISHED_ABORTED)
            core._send_abort_outputs(aborted)

    def _start_client(self, status: Message, fds: list[int]) -> NodeClient:
        return NodeClient(
            self._socket,
            lambda: {"engine": status, "state": self._state and self._state.report},
            fds,
        )

    def _disable(self, reason: str) -> None:
        self._disabled_reason = reason
        if self.role == base.KVConnectorRole.SCHEDULER and not self._has_fallback:
            logger.error("Starling: KV transfer and offloading are disabled: %s", reason)
            self.shutdown()
            self._client = self._start_client({"disabled": reason}, [])

    def report_fallback(self, num_bytes: int) -> None:
        # vLLM repeats the handshake when it wakes up.
        if self._client is None:
            reason = f"using vLLM's own host tier of {num_bytes >> 20} MiB: {self._disabled_reason}"
            logger.warning("Starling: %s", reason)
            self._client = self._start_client({"fallback": reason}, [])

    def shutdown(self) -> None:
        if self._client is not None:
            self._client.stop()

    # Worker hooks

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        if self._disabled_reason is not None:
            return
        try:
            config = self._vllm_config
            layers = layout.describe_layers(self._release, config, self._kv_cache_config, kv_caches)
            self._export = _export_cache(config, layers, kv_caches)
            if "cuda" in self._export.memory:
                data_ptr = next(iter(kv_caches.values())).data_ptr()
                steps_in_flight = config.parallel_config.pipeline_parallel_size + 1
                self._step_events = cuda_ipc.StepEvents(data_ptr, steps_in_flight)
                self._export.memory["step_events"] = self._step_events.handles
        except Exception as error:  # An exception in a hook stops the engine.
            self._export = RankExport(error=_describe_error(error))

    def get_handshake_metadata(self) -> RankExport | None:
        return self._export

    def bind_connector_metadata(self, connector_metadata: StepMetadata) -> None:
        super().bind_connector_metadata(connector_metadata)
        self._metadata = connector_metadata

    def wait_for_save(self) -> None:
        """Called once the step's last kernel, including the draft model's, has been launched."""
        if self._step_events is not None:
            self._step_events.record(self._metadata.step, torch.cuda.current_stream().cuda_stream)

    def get_transfer_results(self, finished_req_ids: set[str]) -> base.KVConnectorTransferResults:
        results = base.KVConnectorTransferResults()
        if (loads := self._metadata.loads) is not None:
            results.finished_recving = loads.finished_requests
            results.failed_recving = loads.failed_requests
        return results

    def _do_nothing(self, *args: Any, **kwargs: Any) -> None:
        """The node copies whole blocks asynchronously, so layers need no hooks."""

    start_load_kv = wait_for_layer_load = save_kv_layer = _do_nothing

    # Scheduler hooks

    def set_xfer_handshake_metadata_pp_aware(
        self, metadata: dict[tuple[int, int], RankExport]
    ) -> None:
        # vLLM repeats the handshake when it wakes up. A cache that could be exported has not moved.
        if self._disabled_reason is not None or self._scheduler is not None:
            return
        try:
            self._connect(dict(sorted(metadata.items())))
        except Exception as error:  # An exception in a hook stops the engine.
            self._disable(_describe_error(error))

    def _connect(self, exports: dict[tuple[int, int], RankExport]) -> None:
        config = self._vllm_config
        if len(exports) != config.parallel_config.world_size:
            raise UnsupportedEngineError("not every worker supports the connector; see their logs")
        for export in exports.values():
            if export.error is not None:
                raise UnsupportedEngineError(export.error)
            if export.boot_id != _boot_id():
                raise UnsupportedEngineError("all ranks of an engine must be on one machine")

        managers = self._kv_cache_manager.coordinator.single_type_managers
        cached_tables = self._kv_cache_config.prefix_cacheable_group_ids
        groups = combine_groups(managers, cached_tables)

        ranks = list(exports.values())
        descriptions, formats = layout.describe_groups(groups, [rank.layers for rank in ranks])
        kernels = sorted({kernel for rank in ranks for kernel in rank.kernels})
        # Without its prefix cache, vLLM reuses a finished request's blocks at once.
        writes_back = config.cache_config.enable_prefix_caching
        replays = map(self._release.count_replayed_tokens, self._kv_cache_config.kv_cache_groups)
        cache = {
            "num_blocks": self._kv_cache_config.num_blocks,
            "format": [compatibility.describe_numerics(config, vllm.__version__), kernels, formats],
            "ranks": [rank.memory for rank in ranks],
            "groups": descriptions,
            "is_qualified": self._release.is_qualified,
            "writes_back": writes_back,
            "num_replayed_tokens": max(replays),
        }

        fds = [os.open(rank.memfd_path, os.O_RDWR) for rank in ranks if rank.memfd_path]
        self._client = self._start_client({"cache": cache}, fds)
        self._client.wake_engine = write_back.wake_engine
        assert self._state is not None, "a connector without a fence is disabled"
        self._scheduler = ConnectorScheduler(
            self._client,
            self._state,
            self._kv_cache_manager,
            groups,
            self._timeout_seconds,
            is_speculative=config.speculative_config is not None,
            writes_back=writes_back,
            uncached=UncachedGroups.find(managers, cached_tables),
        )

    def on_new_request(self, request: Request) -> None:
        if self._scheduler is not None:
            self._scheduler.add_request(request)

    def may_load_async(self, request: Request) -> bool:
        return self._scheduler is not None and self._scheduler.has_loadable_tokens(request)

    def get_num_new_matched_tokens(
        self, request: Request, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        if self._scheduler is None:
            return 0, False
        count = self._scheduler.count_loadable_tokens(request, num_computed_tokens)
        return count, bool(count)

    def update_state_after_alloc(
        self, request: Request, blocks: object, num_external_tokens: int
    ) -> None:
        if self._scheduler is not None:
            self._scheduler.on_blocks_allocated(request, num_external_tokens)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> StepMetadata:
        if self._state is not None and scheduler_output.num_scheduled_tokens:
            self._state.record_step()

        if self._scheduler is None:
            return StepMetadata(None)
        checkpoints = releases.detached_checkpoints(scheduler_output)
        loads = self._scheduler.step(scheduler_output.num_scheduled_tokens, checkpoints)
        return StepMetadata(loads if loads.finished_requests else None, self._scheduler.step_number)

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        """Reports finished loads up to two steps earlier than the workers would echo them."""
        if self._scheduler is not None and (loaded := self._scheduler.on_step_output()):
            connector_output.finished_recving = loaded.union(
                connector_output.finished_recving or ()
            )

    def request_finished_all_groups(self, request: Request, block_ids: object) -> tuple[bool, None]:
        if self._scheduler is not None:
            self._scheduler.finish_request(request)
        return False, None

    def has_pending_push_work(self) -> bool:
        """Keeps an idle engine stepping until the connector has released its blocks."""
        return self._scheduler is not None and self._scheduler.needs_step

    def has_pending_block_frees(self) -> bool:
        """Makes the engine wait for a save instead of preempting a request."""
        return self._scheduler is not None and self._scheduler.will_free_blocks

    def reset_cache(self) -> bool:
        """Keeps the node's tiers, whose blocks are named by the weights that computed them."""
        return True


def _check_engine(config: VllmConfig, cache: KVCacheConfig) -> None:
    """Has the same result in the scheduler and in every worker."""
    if config.device_config.device_type not in ("cpu", "cuda") or is_amd():
        raise UnsupportedEngineError("the KV cache must be on a CPU or an NVIDIA GPU")
    if config.parallel_config.nnodes_within_dp > 1:
        raise UnsupportedEngineError("all ranks of an engine must be on one machine")

    compatibility.check_config(config)
    compatibility.check_groups(Release.parse(vllm.__version__), config, cache)


def is_amd() -> bool:
    """PyTorch calls these GPUs "cuda" too."""
    return bool(torch.version.hip)


def _needs_fallback(config: VllmConfig, cache: KVCacheConfig) -> bool:
    try:
        _check_engine(config, cache)
    except Exception as error:  # An exception in a hook stops the engine.
        return isinstance(error, UnsupportedEngineError)
    return False


def _describe_error(error: Exception) -> str:
    if isinstance(error, RuntimeError):
        return str(error)
    logger.debug("Starling: the connector failed", exc_info=error)
    return f"the connector does not work with vLLM {vllm.__version__}: {error!r}"


def _export_cache(
    config: VllmConfig, layers: list[layout.Layer], views: dict[str, torch.Tensor]
) -> RankExport:
    if len({view.untyped_storage().data_ptr() for view in views.values()}) != 1:
        raise UnsupportedEngineError("the layers of the KV cache are not in one allocation")

    storage = next(iter(views.values())).untyped_storage()
    export = RankExport(layers=layers, boot_id=_boot_id())
    if storage.device.type == "cpu":
        export.memfd_path = f"/proc/{os.getpid()}/fd/{shared_memory.move_to_memfd(storage)}"
        # The CPU attention kernel, and with it the order within a page, depends on these.
        capability = torch.backends.cpu.get_cpu_capability()
        device = [platform.machine(), capability, torch.cpu._is_amx_tile_supported()]
    else:
        export.memory = {"cuda": cuda_ipc.export_allocation(storage.data_ptr(), storage.nbytes())}
        device = ["cuda", *torch.cuda.get_device_capability(storage.device)]

    backends = connector_utils.get_current_attn_backends(config)
    page_order = config.cache_config.get_resolved_kv_cache_layout().name[2:]
    export.kernels = [str(device), page_order, *(backend.get_name() for backend in backends)]
    return export


def _boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text()
