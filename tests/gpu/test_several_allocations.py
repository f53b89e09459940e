"""A rank that exports each layer by itself, as SGLang's do."""

from harness import Cluster
from harness.cuda_emulator import CudaEmulator
from harness.kv_connector import (
    FORCED_OUTPUT,
    SimulatedVllm,
    Worker,
    connector_flags,
    measure,
    random_prompt,
)


def test_prefix_is_restored_into_every_layer(cluster: Cluster, emulator: CudaEmulator) -> None:
    socket = cluster.dir / "kv.sock"
    flags = ["--device", "cuda", *connector_flags(socket)]
    engine = cluster.start(SimulatedVllm, *flags, env=emulator.env() | {"EXPORT_EACH_LAYER": "1"})
    node = cluster.up(*engine.node_flags, "--kv-connector-socket", socket, env=emulator.env())
    worker = Worker(engine, node)

    node.complete(random_prompt(0, 330), **FORCED_OUTPUT)
    worker.clear_engine_cache()
    with measure(worker) as counts:
        node.complete(random_prompt(0, 330), **FORCED_OUTPUT)

    assert counts["loaded_tokens"] == 320
    assert engine.metric("simulated:wrong_tokens_total") == 0
