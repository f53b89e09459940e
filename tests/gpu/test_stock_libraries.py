"""Unmodified UCX and NIXL run on the driver emulator, which is the independent check of it."""

import os
import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

import nixl_read
import pytest

from harness import ROOT
from harness.cuda_emulator import CudaEmulator, build
from harness.paths import gpu_tool

SIZE = 1 << 20
UCX_SETTINGS = {"UCX_MEMTYPE_CACHE": "n", "UCX_PROTO_INFO": "y"}


@pytest.fixture(scope="module")
def ucx_read() -> Path:
    # The VM cannot see the host's /tmp.
    program = build() / "ucx_read"
    ucx = gpu_tool("ucx")
    flags = [f"-I{ucx}/include", f"-L{ucx}/lib", f"-Wl,-rpath,{ucx}/lib", f"-L{build()}"]
    source = Path(__file__).with_name("ucx_read.c")
    run(["cc", "-O1", "-Wall", "-o", program, source, *flags, "-lucp", "-lucs", "-lcuda"], {})
    return program


def run(command: Sequence[object], env: Mapping[str, str]) -> str:
    done = subprocess.run(
        list(map(str, command)),
        env={**os.environ, **UCX_SETTINGS, **env},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def reader_pid(output: str) -> int:
    [pid] = re.findall(rf"process (\d+) read {SIZE} correct bytes", output)
    return int(pid)


def read_protocol(output: str) -> str:
    """Returns the row of UCX_PROTO_INFO for the largest reads from one GPU into another."""
    tables = re.findall(r"remote memory read.* into cuda.* from cuda(?s:.*?)(\.\.inf .*)", output)
    assert tables, output
    return tables[-1]


@pytest.mark.ucx
def test_ucx_reads_over_cuda_ipc(ucx_read: Path, emulator: CudaEmulator) -> None:
    env = {"UCX_TLS": "tcp,cuda_copy,cuda_ipc", "UCX_CUDA_IPC_ENABLE_GET_ZCOPY": "on"}
    output = run([ucx_read, SIZE], emulator.env() | env)

    assert re.search(r"zero-copy.*\| cuda_ipc", read_protocol(output))
    counters = emulator.counters(reader_pid(output))
    assert (counters["d2d_bytes"], counters["h2d_bytes"]) == (SIZE, 0)


@pytest.mark.ucx
def test_ucx_stages_reads_over_tcp(ucx_read: Path, emulator: CudaEmulator) -> None:
    output = run([ucx_read, SIZE], emulator.env() | {"UCX_TLS": "tcp,cuda_copy"})

    counters = emulator.counters(reader_pid(output))
    assert (counters["d2d_bytes"], counters["h2d_bytes"]) == (0, SIZE)


@pytest.mark.ucx
def test_nixl_reads_scattered_pages(emulator: CudaEmulator) -> None:
    result = nixl_read.measure(ranks=2, pages=512, page_bytes=16384, repeats=1, env=emulator.env())

    counters = emulator.counters(result["reader_pid"])
    assert (counters["d2d_bytes"], counters["h2d_bytes"]) == (2 * result["bytes"], 0)


@pytest.mark.rdma
def test_ucx_reads_device_memory_over_verbs(ucx_read: Path) -> None:
    # UCX cannot stage the bytes, because the driver refuses its copies.
    faults = "cuMemcpyAsync,cuMemcpyDtoDAsync_v2"
    env = {"UCX_TLS": "rc_verbs,ud_verbs,cuda_copy", "CUDA_EMULATOR_FAULTS": faults}
    output = run([ROOT / "scripts/rdma_vm.sh", ucx_read, SIZE], env)

    assert reader_pid(output)
    assert re.search(r"zero-copy.*\| rc_verbs/rxe0", read_protocol(output))
