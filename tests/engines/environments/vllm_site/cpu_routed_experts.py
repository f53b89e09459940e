"""Connects vLLM's capture of routed experts to the CPU model runner, which lacks the calls."""

from typing import Any

import numpy
from vllm.config import VllmConfig
from vllm.distributed.aux_output_connector.worker import get_aux_output_connector
from vllm.v1.worker.cpu import standalone_model_runner


class CapturingRunner(standalone_model_runner.StandaloneCPUModelRunner):
    def initialize_kv_cache(self, config: Any, *args: Any, **kwargs: Any) -> None:
        super().initialize_kv_cache(config, *args, **kwargs)
        self.aux_output_connector = get_aux_output_connector(self.model, self.vllm_config)
        self.aux_output_connector.initialize_output_storage(config)

    def update_requests(self, step: Any) -> None:
        super().update_requests(step)
        self.aux_output_connector.begin_step(step.aux_output_connector_metadata)

    def sample_tokens(self, grammar_output: Any) -> Any:
        state = self.execute_model_state
        pending = state and self.aux_output_connector.prepare_output(state.input_batch)
        output = super().sample_tokens(grammar_output)

        if pending:
            counts = numpy.array([len(ids) for ids in output.sampled_token_ids])
            pending.enqueue_cpu_copy(counts, numpy.zeros_like(counts))
            output.aux_output_connector_output = pending.process_output()
        return output


def install() -> None:
    VllmConfig._get_standalone_cpu_model_runner_unsupported_features = lambda _: []
    standalone_model_runner.StandaloneCPUModelRunner = CapturingRunner
