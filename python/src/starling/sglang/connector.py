"""Registers an engine's KV pool with the node.

Every rank exports its pool, and the first rank talks to the node. If the engine is unsupported, the
connector only reports changes of weights, and the reason is logged by both the engine and the node.
"""

from __future__ import annotations

import importlib
import os
from typing import Any

import sglang
import torch
from sglang.srt import runtime_context as context
from sglang.srt.configs.model_config import ModelConfig

from starling.connector.client import Message, NodeClient, logger
from starling.connector.cuda_ipc import StepEvents
from starling.connector.errors import UnsupportedEngineError
from starling.connector.jobs import DEFAULT_TIMEOUT_SECONDS
from starling.connector.state import EngineState

from . import compatibility, layout
from .fence import WeightFence
from .jobs import JobTracker

# With overlap scheduling, one step runs while the next is prepared.
MAX_STEPS_IN_FLIGHT = 2


class Connector:
    """One rank's connector. All ranks of an engine must create theirs together."""

    def __init__(self, params: Any, options: Message, forward_stream: Any) -> None:
        socket = options.get("socket")
        if not isinstance(socket, str):
            raise ValueError(
                'set "linker_extra_config":{"socket":"PATH"} in '
                "--unified-cache-external-linker-config, where PATH is the Starling node's "
                "--kv-connector-socket"
            )

        self._timeout_seconds = options.get("timeout_seconds", DEFAULT_TIMEOUT_SECONDS)
        if not isinstance(self._timeout_seconds, int | float) or self._timeout_seconds <= 0:
            raise ValueError("timeout_seconds in linker_extra_config must be a positive number")

        self._forward_stream = forward_stream
        self._step_events: StepEvents | None = None
        self._numerics: Message = {}
        # Set on the first rank only.
        self.jobs: JobTracker | None = None
        self.fence: WeightFence | None = None

        group = params.tp_cache_group
        ranks: list[Any] = [None] * torch.distributed.get_world_size(group)
        torch.distributed.all_gather_object(ranks, self._export(params), group=group)

        status = self._describe(ranks, params.page_size)
        self.is_enabled = "cache" in status
        if torch.distributed.get_rank(group) == 0:
            self._connect(socket, status, ranks, params.page_size)

    def record_step(self, step: int) -> None:
        """Marks the end of the forward passes that this rank has launched."""
        if self._step_events is not None:
            stream = self._forward_stream or torch.cuda.current_stream()
            self._step_events.record(step, stream.cuda_stream)

    def _export(self, params: Any) -> layout.RankExport | str:
        """Returns the rank's pool, or the reason why it cannot be shared."""
        try:
            model = ModelConfig.from_server_args(context.get_server_args())
            compatibility.check_config(params, model)
            self._numerics = compatibility.describe_numerics(model)
            # Fails if this release lacks an internal name that the scheduler needs.
            importlib.import_module(".scheduler", __package__)

            pool = params.token_to_kv_pool_allocator.get_kvcache()
            export = layout.export_pool(pool)
            if "cuda" in export.memory:
                data_ptr = layout.list_buffers(pool)[0].data_ptr()
                self._step_events = StepEvents(data_ptr, MAX_STEPS_IN_FLIGHT)
                export.memory["step_events"] = self._step_events.handles
        except RuntimeError as error:
            return str(error)
        except Exception as error:  # An exception in a linker stops the engine.
            return f"the connector does not work with SGLang {sglang.__version__}: {error!r}"
        return export

    def _describe(self, ranks: list[Any], page_size: int) -> Message:
        """Returns the node's `EngineStatus`."""
        if reasons := [rank for rank in ranks if isinstance(rank, str)]:
            return {"no-connector": reasons[0]}
        try:
            cache = layout.describe_cache(ranks, page_size, self._numerics)
        except UnsupportedEngineError as error:
            return {"no-connector": str(error)}
        return {"cache": {**cache, "step_down_reason": compatibility.check_release()}}

    def _connect(self, socket: str, status: Message, ranks: list[Any], page_size: int) -> None:
        parallel = context.get_parallel()
        if replica := parallel.attn_dp_rank if parallel.attn_dp_size > 1 else parallel.dp_rank:
            socket = f"{socket}.{replica}"

        fds = []
        if self.is_enabled:
            fds = [os.open(rank.memfd_path, os.O_RDWR) for rank in ranks if rank.memfd_path]
        else:
            logger.error(
                "Starling: KV transfer and offloading are disabled: %s", status["no-connector"]
            )

        loader = compatibility.create_loader()
        state = EngineState(loader.startup_source, configuration=None)
        # Without a report, the node polls for changes of weights.
        is_fenced = compatibility.has_hooks()
        client = NodeClient(
            socket, lambda: {"engine": status, "state": state.report if is_fenced else None}, fds
        )
        self.jobs = JobTracker(client, state, page_size, self._timeout_seconds)

        arguments = context.get_server_args()
        self.fence = WeightFence(
            state,
            loader,
            lambda: client.announce(state.report, self._timeout_seconds),
            arguments.enable_memory_saver and not arguments.enable_weights_cpu_backup,
        )
