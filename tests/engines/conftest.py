"""Test selection, cluster fixtures, and process logs in failure reports."""

from collections.abc import Generator, Iterator

import pytest

from harness import Cluster
from harness.paths import NEWEST_VLLM, VLLM_RELEASES

pytest.register_assert_rewrite("harness.capabilities")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--full", action="store_true", help="run every model, release and round")
    parser.addoption("--record", action="store_true", help="rewrite recordings/ from real engines")
    parser.addoption(
        "--vllm-release",
        action="append",
        help="the official wheel for tests that take `release`; repeatable",
    )


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "release" in metafunc.fixturenames:
        default = VLLM_RELEASES if metafunc.config.getoption("--full") else [NEWEST_VLLM]
        releases = metafunc.config.getoption("--vllm-release") or default
        metafunc.parametrize("release", releases, scope="module")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    """Applies the markers `backends` and `full`."""

    def applies(item: pytest.Function) -> bool:
        marker = item.get_closest_marker("backends")
        if marker is None:
            return True
        return str(item.callspec.params["backend"]).removesuffix("-replay") in marker.args[0]

    items[:] = filter(applies, items)

    if not config.getoption("--full"):
        config.hook.pytest_deselected(
            items=[item for item in items if item.get_closest_marker("full")]
        )
        items[:] = [item for item in items if not item.get_closest_marker("full")]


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
