"""Direct transfers through UCX, on one machine and over soft-RoCE."""

import json
import os
import re
import subprocess
import sys

import pytest

from harness import ROOT, Cluster, free_port, starling_binary, wait_until
from harness.cuda_emulator import CudaEmulator
from harness.gpu_deployment import TRANSFER_THREADS, GpuDeployment, WorkerSpec
from harness.kv_connector import random_prompt
from harness.paths import gpu_tool

SMALL_MODEL = ["--kv-shape", "llama-70b", "--num-layers", 2]
FORCE_UCX = ["--kv-transport", "ucx", "--allow-unencrypted-kv"]


def ucx_env() -> dict[str, str]:
    return {
        "STARLING_UCX_LIB": str(gpu_tool("ucx") / "lib/libucp.so.0"),
        "UCX_PROTO_INFO": "y",
        # UCX reads over cuda_ipc by itself only between GPUs with NVLink.
        "UCX_CUDA_IPC_ENABLE_GET_ZCOPY": "on",
    }


def read_protocols(log: str) -> list[str]:
    """Returns UCX_PROTO_INFO's rows for the largest reads from one GPU into another."""
    # UCX flushes its output in mid-row, and the node's own lines can land there.
    log = re.sub(r"\d{4}-\d\d-\d\dT[\d:.]+Z .*\n", "", log)
    return re.findall(r"remote memory read.* into cuda.* from cuda(?s:.*?)(\.\.inf .*)", log)


def check_transfer(
    deployment: GpuDeployment, num_tokens: int, payload: int, transport: str
) -> None:
    deployment.wait_for_paths("direct-ucx")
    decode = deployment.decode[0]
    before = [deployment.counters(worker, TRANSFER_THREADS) for worker in deployment.workers]

    deployment.complete(random_prompt(0, num_tokens + 1))

    deployment.assert_no_wrong_bytes()
    assert deployment.loaded_tokens() == num_tokens
    assert deployment.transferred_bytes("direct-ucx") == payload

    for worker, earlier in zip(deployment.workers, before, strict=True):
        used = deployment.counters(worker, TRANSFER_THREADS) - earlier
        print(dict(used))
        assert 0 < used["h2d_bytes"] + used["d2h_bytes"] < payload / 100
        # Each slice has one sample. Over cuda_ipc, UCX adds its own copies and polls for their end.
        num_slices = used["d2h_calls"]
        assert num_slices <= 210
        assert transport == "cuda_ipc" or used["calls"] <= 10 * num_slices

    # UCX buffers its output until the process exits.
    assert decode.node.terminate() == 0
    protocols = read_protocols(decode.node.log())
    assert protocols and all(re.search(rf"zero-copy.*\| {transport}", row) for row in protocols)


@pytest.mark.ucx
@pytest.mark.parametrize("layout", ["layer-major", "block-major"])
@pytest.mark.parametrize(
    ("model", "num_ranks", "token_bytes"),
    [("llama-70b", 4, 80 * 8 * 512), ("deepseek-v3", 8, 61 * 1152)],
)
def test_large_model_is_read_once_from_device_memory(
    cluster: Cluster,
    emulator: CudaEmulator,
    model: str,
    num_ranks: int,
    token_bytes: int,
    layout: str,
) -> None:
    node_flags = [*FORCE_UCX, "--kv-host-size", "256MiB"]
    specs = [
        WorkerSpec(role, num_ranks, node_flags=node_flags, node_env=ucx_env())
        for role in ("prefill", "decode")
    ]
    flags = ["--kv-shape", model, "--kv-layout", layout, "--max-model-len", 8256]
    flags += ["--max-num-batched-tokens", 2048, "--prefill-seconds-per-token", 0.002]
    deployment = GpuDeployment(cluster, emulator, specs, *flags)

    check_transfer(deployment, 8192, 8192 * token_bytes, "cuda_ipc")


@pytest.mark.ucx
def test_extensible_cache_is_read_through_the_nodes_buffers(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    specs = [
        WorkerSpec(role, node_flags=FORCE_UCX, node_env=ucx_env(), is_extensible=True)
        for role in ("prefill", "decode")
    ]
    deployment = GpuDeployment(cluster, emulator, specs, *SMALL_MODEL)

    check_transfer(deployment, 1024, 1024 * 8192, "cuda_ipc")


@pytest.mark.ucx
def test_ucx_without_cuda_is_reported_and_blocks_are_staged(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    # Debian's build.
    env = {"STARLING_UCX_LIB": "/usr/lib/x86_64-linux-gnu/libucp.so.0"}
    specs = [WorkerSpec(role, node_flags=FORCE_UCX, node_env=env) for role in ("prefill", "decode")]
    deployment = GpuDeployment(cluster, emulator, specs, *SMALL_MODEL)
    decode = deployment.decode[0]
    wait_until(lambda: "this UCX cannot access GPU memory" in decode.node.log(), "a warning")
    deployment.wait_for_router("staged")

    deployment.complete(random_prompt(0, 513))

    deployment.assert_no_wrong_bytes()
    assert deployment.loaded_tokens() == 512
    assert deployment.transferred_bytes("ucx") > 0


@pytest.mark.ucx
def test_doctor_warns_of_a_ucx_without_cuda(cluster: Cluster, emulator: CudaEmulator) -> None:
    def check_ucx(library: str) -> dict[str, str]:
        command = [starling_binary(), "doctor", "--json", "--data-dir", cluster.dir / "doctor"]
        command += ["--ucx-lib", library, *FORCE_UCX, "--kv-connector", "on"]
        command += ["--", "vllm", "serve", "a/b"]
        done = subprocess.run(
            command, env=emulator.env(gpus=1), capture_output=True, timeout=60, check=False
        )
        return next(each for each in json.loads(done.stdout) if each["check"] == "ucx")

    assert check_ucx(ucx_env()["STARLING_UCX_LIB"])["status"] == "ok"
    debian = check_ucx("/usr/lib/x86_64-linux-gnu/libucp.so.0")
    assert "cannot access GPU memory" in debian["message"]


@pytest.mark.ucx
def test_failed_ipc_path_is_replaced_by_ucx_until_it_works_again(
    cluster: Cluster, emulator: CudaEmulator
) -> None:
    specs = [
        WorkerSpec(role, node_flags=["--allow-unencrypted-kv"], node_env=ucx_env())
        for role in ("prefill", "decode")
    ]
    deployment = GpuDeployment(cluster, emulator, specs, *SMALL_MODEL)
    deployment.wait_for_paths()
    node = deployment.decode[0].node
    emulator.inject(node.child.pid, "drop_d2d", times=1)

    deployment.complete(random_prompt(0, 513))
    deployment.wait_until_open("direct-ucx")
    wait_until(lambda: node.log().count("path=direct-ipc gb_per_second") == 2, "the IPC path")
    deployment.complete(random_prompt(1, 513))

    deployment.assert_no_wrong_bytes()
    assert deployment.transferred_bytes("direct-ipc") == 512 * 8192


@pytest.mark.ucx
def test_check_gpus_covers_all_machines(cluster: Cluster, emulator: CudaEmulator) -> None:
    address = f"127.0.0.1:{free_port()}"
    command = [starling_binary(), "check-gpus", "--nodes", "2", "--json", "--force-ucx"]
    command += ["--allow-unencrypted-kv", "--key-file", cluster.dir / "cluster.key"]
    env = emulator.env(gpus=1) | ucx_env() | {"UCX_PROTO_INFO": "n"}

    checkers = [
        subprocess.Popen([*command, *flags], env=env, stdout=subprocess.PIPE)
        for flags in (["--bind", address], [address])
    ]

    for checker in checkers:
        pairs = json.loads(checker.communicate(timeout=120)[0])["pairs"]
        assert checker.returncode == 0
        assert [pair["source_node"] == pair["target_node"] for pair in pairs] == [True, False]
        assert {pair["path"] for pair in pairs} == {"direct-ucx"}


@pytest.mark.rdma
def test_transfers_over_soft_roce() -> None:
    tests = [sys.executable, "-m", "pytest", __file__, "-m", "in_vm", "-s", "--assert=plain"]
    env = {**os.environ, "STARLING_TEST_BINARY": str(starling_binary())}
    assert subprocess.call([ROOT / "scripts/rdma_vm.sh", *tests], env=env) == 0


@pytest.mark.in_vm
def test_refused_ipc_handle_falls_back_to_verbs(cluster: Cluster, emulator: CudaEmulator) -> None:
    node_flags = ["--allow-unencrypted-kv", "--ucx-tls", "rc_verbs,ud_verbs,cuda_copy"]
    specs = [
        WorkerSpec(role, 1, (), node_flags, emulator.env(machine=role), ucx_env())
        for role in ("prefill", "decode")
    ]
    flags = [*SMALL_MODEL, "--max-num-batched-tokens", 128, "--prefill-seconds-per-token", 0.01]
    deployment = GpuDeployment(cluster, emulator, specs, *flags)

    check_transfer(deployment, 512, 512 * 8192, "rc_verbs/rxe0")
    assert deployment.decode[0].node.log().count("direct KV path failed") == 1
