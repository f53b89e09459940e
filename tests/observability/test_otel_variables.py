"""Configures trace export with the standard OpenTelemetry environment variables alone."""

from harness import Cluster
from harness.otlp_receiver import OtlpReceiver

TRACE_ID = "0af7651916cd43dd8448eb211c80319c"


def test_variables_select_endpoint_headers_service_name_and_sampler() -> None:
    with OtlpReceiver() as receiver, Cluster() as cluster:
        env = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": receiver.url,
            "OTEL_EXPORTER_OTLP_HEADERS": "x-token=abc",
            "OTEL_SERVICE_NAME": "my-inference",
            "OTEL_TRACES_SAMPLER": "parentbased_always_off",
            # Only the flush at shutdown can export the spans.
            "OTEL_BSP_SCHEDULE_DELAY": "3600000",
        }
        node = cluster.up("--engine", "simulated", env=env)
        node.complete("not sampled")
        node.complete("sampled", {"traceparent": f"00-{TRACE_ID}-b7ad6b7169203331-01"})
        assert node.terminate() == 0

    (export,) = receiver.exports
    assert (export.path, export.headers["x-token"]) == ("/v1/traces", "abc")
    assert b"my-inference" in export.body
    assert receiver.span(TRACE_ID, "preprocess") and export.body.count(b"preprocess") == 1
