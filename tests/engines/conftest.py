"""Cluster fixtures, and process logs in failure reports."""

import re
from collections.abc import Generator, Iterator

import pytest

from harness import ROOT, Cluster


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record", action="store_true", help="rewrite recordings/ from real engines")
    parser.addoption(
        "--vllm-release",
        action="append",
        help="the official wheel for tests that take `release`; repeatable; default: the newest",
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "release" in metafunc.fixturenames:
        pins = (ROOT / "tests/engines/environments/vllm_releases.txt").read_text()
        newest = re.findall(r"^vllm==(\S+)", pins, re.MULTILINE)[-1]
        releases = metafunc.config.getoption("--vllm-release") or [newest]
        metafunc.parametrize("release", releases, scope="module")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Drops each conformance test for the backends that its `backends` marker omits."""

    def applies(item: pytest.Function) -> bool:
        marker = item.get_closest_marker("backends")
        if marker is None:
            return True
        return str(item.callspec.params["backend"]).removesuffix("-replay") in marker.args[0]

    items[:] = filter(applies, items)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def module_cluster() -> Iterator[Cluster]:
    """Owns the processes that the tests of a module share."""
    with Cluster() as cluster:
        yield cluster


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        for cluster in Cluster.active:
            for process in cluster.processes:
                report.sections.append((process.log_file.name, process.log_tail()))
    return report
