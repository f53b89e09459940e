"""An engine's spans join the trace that Starling exports."""

import pytest

from harness import Cluster, wait_until
from harness.otlp_receiver import OtlpReceiver
from harness.tiny_models import TinyLlama

TRACE_ID = "0af7651916cd43dd8448eb211c80319c"


@pytest.mark.vllm
def test_vllm_span_is_a_child_of_the_worker_span(cluster: Cluster, release: str) -> None:
    with OtlpReceiver() as receiver:
        flags = ("--otlp-traces-endpoint", f"{receiver.url}/v1/traces")
        env = {"OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "http/protobuf"}
        engine = cluster.start(TinyLlama.on_release(release), *flags, env=env)
        node = cluster.up(*engine.node_flags, *flags)
        node.complete("1, 2, 3,", {"traceparent": f"00-{TRACE_ID}-b7ad6b7169203331-01"})
        worker_span = wait_until(lambda: receiver.span(TRACE_ID, "generate"), "the worker's span")
        engine_span = wait_until(lambda: receiver.span(TRACE_ID, "llm_request"), "vLLM's span")
        assert engine_span.parent_id == worker_span.id
