"""Cluster and emulator fixtures, and process logs in failure reports."""

from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from harness import Cluster
from harness.cuda_emulator import CudaEmulator


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def emulator(tmp_path: Path) -> CudaEmulator:
    return CudaEmulator(tmp_path / "cuda")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        for cluster in Cluster.active:
            for process in cluster.processes:
                report.sections.append((process.log_file.name, process.log_tail()))
    return report
