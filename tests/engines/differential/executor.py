"""A vLLM executor whose ranks share one process and run each step as late as possible."""

import functools
import math
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch
from vllm.distributed.kv_transfer.kv_connector.factory import KVConnectorFactory
from vllm.distributed.kv_transfer.kv_connector.v1 import KVConnectorRole
from vllm.v1.executor.abstract import Executor
from vllm.v1.outputs import DraftTokenIds, KVConnectorOutput
from vllm.v1.worker.utils import allocate_kv_cache

from . import releases
from .model import StandInModel
from .pages import AttentionPages, CompressedPages, StatePages
from .settings import EngineSettings, Model

PAGES_BY_KIND = {"recurrent": StatePages, "compressed": CompressedPages}


class Rank:
    """The methods of a vLLM worker that set up the KV cache and call the connector."""

    def __init__(self, config: Any, model: Model, runner: StandInModel, rank: int) -> None:
        self._config = config
        self._model = model
        self._runner = runner
        self._rank = rank

        num_shards = config.parallel_config.tensor_parallel_size
        num_stages = config.parallel_config.pipeline_parallel_size
        stage, shard = self._place = divmod(rank, num_shards)
        self._pages = {}
        for layer in model.layers:
            if layer.index * num_stages // len(model.layers) == stage:
                kind = PAGES_BY_KIND.get(layer.kind, AttentionPages)
                self._pages[layer.name] = kind(model, layer, shard, num_shards)

    def get_kv_cache_layer_configs(self) -> dict[str, Any]:
        return {name: pages.describe() for name, pages in self._pages.items()}

    def get_supported_kv_cache_layouts(self) -> list[str]:
        return ["BLHNC"] if self._model.is_packed else ["LBNHC", "LBHNC"]

    def determine_available_memory(self) -> int:
        return 1 << 30

    def initialize_from_config(self, caches: list[Any]) -> None:
        cache = caches[self._rank]
        kernel_block_sizes = []
        for group in cache.kv_cache_groups:
            # vLLM can pack a group whose layers are all in another stage.
            if not group.layer_names:
                kernel_block_sizes.append(None)
                continue

            layer = self._pages[group.layer_names[0]].layer
            ratio = 1 if layer.kind == "recurrent" else self._model.kernel_blocks_per_block
            kernel_block_sizes.append(layer.block_size // ratio)

        layout = self._config.cache_config.get_resolved_kv_cache_layout()
        views = allocate_kv_cache(cache, torch.device("cpu"), layout, kernel_block_sizes)
        role = KVConnectorRole.WORKER
        if self._config.kv_transfer_config is not None:
            self.connector = KVConnectorFactory.create_connector(self._config, role, cache)
            self.connector.register_kv_caches(views)

        for name, pages in self._pages.items():
            pages.bind(views[name], cache.num_blocks)
        self._runner.add_rank(cache, self._pages)

    def get_kv_connector_handshake_metadata(self) -> dict[tuple[int, int], Any] | None:
        metadata = self.connector.get_handshake_metadata()
        return None if metadata is None else {self._place: metadata}

    def pre_forward(self, step: Any) -> None:
        self.connector.handle_preemptions(step.kv_connector_metadata)
        self.connector.bind_connector_metadata(step.kv_connector_metadata)

    def post_forward(self, step: Any) -> KVConnectorOutput:
        self.connector.start_load_kv(None)
        self.connector.wait_for_save()
        results = self.connector.get_transfer_results(step.finished_req_ids)
        output = KVConnectorOutput(
            finished_sending=results.finished_sending or None,
            finished_recving=results.finished_recving or None,
            failed_recving=results.failed_recving,
            invalid_block_ids=self.connector.get_block_ids_with_load_errors(),
        )
        self.connector.clear_connector_metadata()
        return output

    def _do_nothing(self, *arguments: Any) -> None:
        pass

    set_kv_cache_layout = notify_kv_cache_ready = _do_nothing


class LateExecutor(Executor):
    """Runs a step only when the engine waits for its result, after `before_step`."""

    supports_pp = True

    def __init__(
        self,
        config: Any,
        model: Model,
        settings: EngineSettings,
        runner: StandInModel,
        before_step: Callable[[], None],
    ) -> None:
        super().__init__(config)
        world_size = config.parallel_config.world_size
        self._ranks = [Rank(config, model, runner, rank) for rank in range(world_size)]
        self._runner = runner
        self._before_step = before_step
        self._drafting: list[str] = []
        self._num_draft_tokens = model.num_draft_tokens
        num_blocks = settings.num_blocks or self._count_blocks(model, settings)
        config.cache_config.num_gpu_blocks_override = num_blocks

    def _count_blocks(self, model: Model, settings: EngineSettings) -> int:
        layers = {}
        for rank in self._ranks[:: settings.tensor_parallel_size]:
            layers.update(rank.get_kv_cache_layer_configs())

        config = self.vllm_config
        pages = (
            each.max_memory_usage_bytes(config) / each.spec.page_size_bytes
            for each in layers.values()
        )
        kinds = [layer.kind for layer in model.layers]
        layers_per_group = 1 if model.is_packed else min(map(kinds.count, kinds))
        # vLLM's own minimum omits its null block and the copies that a partial cache hit needs.
        spare = 1 + 2 * len(layers) // layers_per_group * bool(settings.prefix_match_unit)
        return math.ceil(sum(pages) / layers_per_group * settings.pool_size) + spare

    @classmethod
    def supports_async_scheduling(cls) -> bool:
        return True

    def collective_rpc(
        self, method: str, timeout: None = None, args: tuple[Any, ...] = (), kwargs: None = None
    ) -> list[Any]:
        return [getattr(rank, method)(*args) for rank in self._ranks]

    def compile_or_warm_up_model(self) -> list[Any]:
        return []

    def execute_model(self, step: Any, non_block: bool = False) -> SimpleNamespace:
        """The engine waits for steps in the order in which it scheduled them."""
        self._future = SimpleNamespace(result=functools.partial(self._execute, step))
        return self._future

    def sample_tokens(self, grammar: None, non_block: bool = False) -> SimpleNamespace:
        return self._future

    def take_draft_token_ids(self) -> DraftTokenIds:
        """The model decides later which of these drafts were right."""
        drafts = [[0] * self._num_draft_tokens for _ in self._drafting]
        return DraftTokenIds(self._drafting, drafts)

    def _execute(self, step: Any) -> Any:
        self._before_step()
        if self.vllm_config.kv_transfer_config is None:
            return releases.runner_output(self._runner.execute(step))

        self.collective_rpc("pre_forward", args=(step,))
        sampled = self._runner.execute(step)
        self._drafting = [name for name, tokens in sampled.items() if tokens]

        outputs = [releases.runner_output(sampled) for _ in self._ranks]
        for output, rank in zip(outputs, self._ranks, strict=True):
            output.kv_connector_output = rank.post_forward(step)
        return self.kv_output_aggregator.aggregate(outputs)

    def _do_nothing(self) -> None:
        pass

    _init_executor = check_health = shutdown = _do_nothing
