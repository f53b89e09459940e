"""The KV connector's self-check as a test of the driver's copies between GPU and host."""

import pytest

from harness import Cluster
from harness.cuda_emulator import CudaEmulator, Fault
from harness.kv_connector import FORCED_OUTPUT, SimulatedVllm, connector_flags, random_prompt


@pytest.mark.parametrize("fault", ["drop_h2d", "drop_d2h"])
def test_driver_that_drops_copies_turns_the_connector_off(
    cluster: Cluster, emulator: CudaEmulator, fault: str
) -> None:
    socket = cluster.dir / "kv.sock"
    flags = ["--device", "cuda", *connector_flags(socket)]
    engine = cluster.start(SimulatedVllm, *flags, env=emulator.env())
    env = emulator.env(faults=[Fault(fault)])
    node = cluster.up(*engine.node_flags, "--kv-connector-socket", socket, env=env)

    assert node.metric("starling_kv_connector_self_checks_total", outcome="failed") == 1
    assert node.metric("starling_kv_connector_up") == 0
    assert node.complete(random_prompt(0, 100), **FORCED_OUTPUT).choices
    assert engine.metric("simulated:wrong_tokens_total") == 0
    assert emulator.counters(node.child.pid)["cuMemHostRegister_v2"] == 0
