"""vLLM's connector hooks.

Each worker exports its KV cache once. The scheduler registers all of them with the node and from
then on exchanges only block numbers. If the engine is unsupported or a hook fails, the connector
steps down: see `ladder.py`.
"""

from __future__ import annotations

import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
import vllm
from vllm.distributed.kv_transfer.kv_connector.utils import get_current_attn_backends
from vllm.distributed.kv_transfer.kv_connector.v1 import base
from vllm.v1.request import RequestStatus

from starling.connector import cuda_ipc
from starling.connector.client import Message, NodeClient, logger
from starling.connector.errors import UnsupportedEngineError
from starling.connector.jobs import DEFAULT_TIMEOUT_SECONDS
from starling.connector.state import EngineState

from . import compatibility, layout, resume, write_back
from .export import (
    RankExport,
    choose_layout,
    declare_access,
    export_cache,
    open_descriptors,
    read_boot_id,
    restore_cache,
    withdraw_cache,
)
from .fence import WeightFence, wrap_engine_core
from .groups import UncachedGroups, combine_groups
from .indexer import describe_indexer
from .ladder import Ladder, Level, describe_error
from .releases import check_release
from .scheduler import ConnectorScheduler, LoadResults
from .weights import create_loader

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.kv_cache_interface import KVCacheConfig
    from vllm.v1.outputs import KVConnectorOutput
    from vllm.v1.request import Request


@dataclass
class StepMetadata(base.KVConnectorMetadata):
    """vLLM takes load results from the output of a step, so the workers echo them."""

    loads: LoadResults | None
    # Selects the GPU event that marks the end of the step.
    step: int = 0


@dataclass
class WorkerFailure(base.KVConnectorWorkerMetadata):
    """Notifies the scheduler that a worker's hook has failed."""

    reason: str

    def aggregate(self, other: object) -> WorkerFailure:
        return self


class StarlingConnector(base.KVConnectorBase_V1, base.SupportsHMA):
    """Options in `kv_connector_extra_config`:

    - `socket`: the node's `--kv-connector-socket`. Data-parallel rank N > 0 appends `.N`.
    - `timeout_seconds`: how long to wait for a save or load before continuing without the node.
    - `fallback_bytes`: the size of vLLM's own host tier, which an unsupported engine gets instead.
    """

    _has_engine_tier = False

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

        connector._has_engine_tier = True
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

        self._ladder = Ladder()
        self._export: RankExport | None = None
        self._metadata = StepMetadata(None)
        self._step_events: cuda_ipc.StepEvents | None = None
        self._worker_failure: WorkerFailure | None = None
        # None if changes of weights cannot be seen. The node then polls for them.
        self._state: EngineState | None = None

        try:
            if rank := vllm_config.parallel_config.data_parallel_index:
                self._socket = f"{self._socket}.{rank}"
            if role == base.KVConnectorRole.SCHEDULER:
                self._install_fence()
            _check_engine(vllm_config, kv_cache_config)
            compatibility.check_states(vllm_config, kv_cache_config)

            # Without its prefix cache, vLLM reuses a finished request's blocks at once.
            if not vllm_config.cache_config.enable_prefix_caching:
                self._ladder.start_at(Level.PLAIN_SAVES, None)
            if role == base.KVConnectorRole.SCHEDULER:
                self._install_unchecked_hooks()
        except Exception as error:  # An exception in a hook stops the engine.
            self._refuse(_describe_error(error))

    @classmethod
    def get_required_kvcache_layout(cls, vllm_config: VllmConfig) -> str | None:
        return choose_layout(vllm_config)

    @classmethod
    def kv_cache_access(cls, kv_transfer_config: object) -> Any:
        return declare_access()

    @classmethod
    def supports_lookahead_block_hashes(cls, kv_transfer_config: object) -> bool:
        """The node's block hashes do not cover the tokens that a draft model looks ahead to."""
        return False

    @property
    def _client(self) -> NodeClient | None:
        return self._ladder.client

    def _install_fence(self) -> None:
        # This module imports the connectors.
        from vllm.v1.engine.core import EngineCore

        wrap_engine_core(EngineCore)

        config = self._vllm_config
        loader = create_loader(config.model_config, config.load_config.load_format)
        self._state = EngineState(
            loader.startup_source, compatibility.describe_configuration(config)
        )
        self.weight_fence = WeightFence(
            self._state,
            loader,
            self._announce,
            self._release_blocks,
            self._write_back,
            self._on_fence_error,
        )

    def _install_unchecked_hooks(self) -> None:
        """Installs what write-back, flushes and resumption need. The self-check covers none."""
        from vllm.v1.engine.core import EngineCore

        if reason := check_release(vllm.__version__):
            self._ladder.step_down(Level.PLAIN_SAVES, reason)
            return

        try:
            write_back.track_engine_cores(EngineCore)
            resume.wrap_preprocessing(EngineCore)
            if module := sys.modules.get("vllm.distributed.aux_output_connector.connector"):
                resume.wrap_routed_experts(module.AuxOutputSchedulerConnector)
        except Exception as error:
            self._ladder.step_down(Level.PLAIN_SAVES, _describe_error(error))

    def _announce(self) -> None:
        if self._client is not None and self._state is not None:
            self._client.announce(self._state.report, self._timeout_seconds)

    def _write_back(self) -> None:
        self._ladder.call(ConnectorScheduler.write_back_all, None)

    def _release_blocks(self, core: Any) -> None:
        if loaded := self._ladder.call(ConnectorScheduler.release_blocks, None):
            # Looked up first, because a request that is aborted without an output would hang.
            send_outputs = core._send_abort_outputs
            # The node resubmits aborted requests.
            send_outputs(core.scheduler.finish_requests(loaded, RequestStatus.FINISHED_ABORTED))

    def _on_fence_error(self, error: Exception) -> None:
        if self._state is None:
            return
        self._state = None
        reason = describe_error(error)
        if not self._has_engine_tier:
            self._ladder.step_down(Level.NO_CONNECTOR, reason)
        self._ladder.end_session()

    def _start_client(self, cache: Message | None, fds: list[int]) -> NodeClient:
        def hello() -> Message:
            state = self._state
            return {"engine": self._ladder.describe(cache), "state": state and state.report}

        return NodeClient(self._socket, hello, fds)

    def _refuse(self, reason: str) -> None:
        """Steps down to a level at which the node does not get the KV cache."""
        if self._has_engine_tier:
            self._ladder.start_at(Level.ENGINE_TIER, reason)
            return

        self._ladder.step_down(Level.NO_CONNECTOR, reason)
        if self.role == base.KVConnectorRole.SCHEDULER and self._client is None:
            self._ladder.client = self._start_client(None, [])

    def report_engine_tier(self, num_bytes: int) -> None:
        # vLLM repeats the handshake when it wakes up.
        if self._client is None:
            reason = f"using vLLM's own host tier of {num_bytes >> 20} MiB: {self._ladder.reason}"
            logger.warning("Starling: %s", reason)
            self._ladder.start_at(Level.ENGINE_TIER, reason)
            self._ladder.client = self._start_client(None, [])

    def shutdown(self) -> None:
        if self._client is not None:
            self._client.stop()

    # Worker hooks

    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        if self._ladder.level < Level.PLAIN_SAVES:
            return
        try:
            config = self._vllm_config
            compatibility.check_backends(get_current_attn_backends(config))
            layers = layout.describe_layers(config, self._kv_cache_config, kv_caches)
            self._export = export_cache(config, layers, kv_caches)
            if "cuda" in self._export.memory:
                data_ptr = next(iter(kv_caches.values())).data_ptr()
                self._step_events = cuda_ipc.StepEvents(data_ptr, config.max_concurrent_batches)
                self._export.memory["step_events"] = self._step_events.handles
        except Exception as error:  # An exception in a hook stops the engine.
            self._export = RankExport(error=_describe_error(error))

    def unregister_kv_caches(self) -> None:
        withdraw_cache()

    def restore_kv_caches(self) -> None:
        restore_cache()

    def get_handshake_metadata(self) -> RankExport | None:
        return self._export

    def bind_connector_metadata(self, connector_metadata: StepMetadata) -> None:
        super().bind_connector_metadata(connector_metadata)
        self._metadata = connector_metadata

    def wait_for_save(self) -> None:
        """Called once the step's last kernel, including the draft model's, has been launched."""
        if self._step_events is None:
            return
        try:
            self._step_events.record(self._metadata.step, torch.cuda.current_stream().cuda_stream)
        except Exception as error:  # Without the event, the node could copy unwritten blocks.
            if self._worker_failure is None:
                self._worker_failure = WorkerFailure(describe_error(error))

    def build_connector_worker_meta(self) -> WorkerFailure | None:
        return self._worker_failure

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
        # vLLM repeats the handshake when it wakes up. The node has kept the cache's addresses.
        if self._ladder.level < Level.PLAIN_SAVES or self._ladder.scheduler is not None:
            return
        try:
            self._connect(dict(sorted(metadata.items())))
        except Exception as error:  # An exception in a hook stops the engine.
            self._refuse(_describe_error(error))

    def _connect(self, exports: dict[tuple[int, int], RankExport]) -> None:
        config = self._vllm_config
        if len(exports) != config.parallel_config.world_size:
            raise UnsupportedEngineError("not every worker supports the connector; see their logs")
        for export in exports.values():
            if export.error is not None:
                raise UnsupportedEngineError(export.error)
            if export.boot_id != read_boot_id():
                raise UnsupportedEngineError("all ranks of an engine must be on one machine")

        managers = self._kv_cache_manager.coordinator.single_type_managers
        cached_tables = self._kv_cache_config.prefix_cacheable_group_ids
        groups = combine_groups(managers, cached_tables)

        ranks = list(exports.values())
        descriptions, formats = layout.describe_groups(groups, [rank.layers for rank in ranks])
        kernels = sorted({kernel for rank in ranks for kernel in rank.kernels})
        tables = self._kv_cache_config.kv_cache_groups
        specs = {name: spec for table in tables for name, spec in table.kv_cache_specs.items()}
        layers = (layer for rank in ranks for layer in rank.layers)
        full_layers = {layer.name for layer in layers if layer.table in groups[0].tables}
        page_sizes = {name: sum(sizes) for name, _, sizes in formats if name in full_layers}
        cache = {
            "num_blocks": self._kv_cache_config.num_blocks,
            "format": [compatibility.describe_numerics(config, vllm.__version__), kernels, formats],
            "ranks": [rank.memory for rank in ranks],
            "groups": descriptions,
            "indexer": describe_indexer(
                config.model_config, specs, page_sizes, groups[0].block_size
            ),
            "num_replayed_tokens": max(table.prefix_replay_tokens for table in tables),
        }

        client = self._ladder.client = self._start_client(cache, open_descriptors(ranks))
        client.wake_engine = write_back.wake_engine
        assert self._state is not None, "a connector without a fence has stepped down"
        self._ladder.scheduler = ConnectorScheduler(
            client,
            self._state,
            self._kv_cache_manager,
            groups,
            self._timeout_seconds,
            is_speculative=config.speculative_config is not None,
            writes_back=self._ladder.level == Level.WRITE_BACK,
            uncached=UncachedGroups.find(managers, cached_tables),
        )

    def on_new_request(self, request: Request) -> None:
        self._ladder.call(ConnectorScheduler.add_request, None, request)

    def may_load_async(self, request: Request) -> bool:
        return self._ladder.call(ConnectorScheduler.has_loadable_tokens, False, request)

    def get_num_new_matched_tokens(
        self, request: Request, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        hook = ConnectorScheduler.count_loadable_tokens
        count = self._ladder.call(hook, 0, request, num_computed_tokens)
        return count, bool(count)

    def update_state_after_alloc(
        self, request: Request, blocks: object, num_external_tokens: int
    ) -> None:
        self._ladder.on_blocks_allocated(request, num_external_tokens)

    def build_connector_meta(self, scheduler_output: SchedulerOutput) -> StepMetadata:
        num_tokens = scheduler_output.num_scheduled_tokens
        if self._state is not None and num_tokens:
            self._state.record_step()

        loads = self._ladder.step(
            lambda scheduler: scheduler.step(num_tokens, _find_checkpoints(scheduler_output))
        )
        step = self._ladder.scheduler.step_number if self._ladder.scheduler else 0
        return StepMetadata(loads if loads.finished_requests else None, step)

    def update_connector_output(self, connector_output: KVConnectorOutput) -> None:
        """Reports finished loads up to two steps earlier than the workers would echo them."""
        if isinstance(failure := connector_output.kv_connector_worker_meta, WorkerFailure):
            self._ladder.step_down(Level.NO_CONNECTOR, failure.reason)

        if loaded := self._ladder.on_step_output():
            connector_output.finished_recving = loaded.union(
                connector_output.finished_recving or ()
            )

    def request_finished_all_groups(self, request: Request, block_ids: object) -> tuple[bool, None]:
        self._ladder.call(ConnectorScheduler.finish_request, None, request)
        return False, None

    def has_pending_push_work(self) -> bool:
        """Keeps an idle engine stepping until the connector has released its blocks."""
        return self._ladder.needs_step

    def has_pending_block_frees(self) -> bool:
        """Makes the engine wait for a save instead of preempting a request."""
        return self._ladder.call(lambda scheduler: scheduler.will_free_blocks, False)

    def reset_cache(self) -> bool:
        """Keeps the node's tiers, whose blocks are named by the weights that computed them."""
        return True


def _find_checkpoints(step: SchedulerOutput) -> dict[str, dict[int, int]]:
    """Returns the IDs of the pages that get a state from within a prefill, by request and table.

    These pages are in no block table.
    """
    pages: dict[str, dict[int, int]] = {}
    for table, requests in (step.mamba_prefill_checkpoints or {}).items():
        for request_id, (_, block_id) in requests.items():
            pages.setdefault(request_id, {})[table] = block_id
    return pages


def _check_engine(config: VllmConfig, cache: KVCacheConfig) -> None:
    """Has the same result in the scheduler and in every worker."""
    check_release(vllm.__version__)
    if config.device_config.device_type not in ("cpu", "cuda") or is_amd():
        raise UnsupportedEngineError("the KV cache must be on a CPU or an NVIDIA GPU")
    if config.parallel_config.nnodes_within_dp > 1:
        raise UnsupportedEngineError("all ranks of an engine must be on one machine")

    compatibility.check_config(config)
    compatibility.check_groups(config, cache)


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
