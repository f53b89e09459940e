"""Fixtures for the deployment tests. `make test-deploy` provides their programs and cluster."""

import contextlib
import signal
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any

import pytest

from commands import CommandError, run
from harness import starling_binary
from images import STARLING_IMAGE
from namespace import CONTEXT, RUN_ID, RUN_LABEL, Namespace, kubectl, poll

LOAD_IMAGES = "load the current test images into the cluster; see docs/development/testing.md"


def pytest_sessionstart() -> None:
    # Clean up after these signals as after Ctrl-C.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    if not CONTEXT or hasattr(session.config, "workerinput"):
        return
    selector = f"--selector={RUN_LABEL}={RUN_ID}"
    created = ["namespaces", selector]

    def are_deleted() -> bool:
        # Unless a namespace changes, its controller waits for half of the pods' grace period.
        with contextlib.suppress(CommandError):
            kubectl("annotate", *created, "--overwrite", f"starling/checked={time.time()}")
        return not kubectl("get", *created, "--output=name")

    kubectl("delete", *created, "--wait=false")
    poll(are_deleted, "the deletion of the tests' namespaces")

    # Deleting a definition deletes its objects, whoever created them.
    for definition in kubectl("get", "crds", selector, "--output=name").split():
        if not kubectl("get", definition.split("/")[1], "--all-namespaces", "--output=name"):
            kubectl("delete", definition)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function) -> Generator[None, Any, Any]:
    report = yield
    if report.when == "call" and report.failed and "namespace" in item.funcargs:
        report.sections.append(("namespace", item.funcargs["namespace"].describe()))
    return report


@pytest.fixture(scope="session")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Checks that a cluster was named, and that its image has the binary under test."""
    if not CONTEXT:
        pytest.fail("no cluster is named; run `make test-deploy`", pytrace=False)

    def has_finished() -> bool:
        status = namespace.get("pod/checksum")["status"]
        assert "ErrImageNeverPull" not in str(status), LOAD_IMAGES
        return status["phase"] in ("Succeeded", "Failed")

    with contextlib.closing(Namespace(tmp_path_factory.mktemp("cluster"))) as namespace:
        namespace.run_pod("checksum", STARLING_IMAGE, "cksum", "/opt/starling/bin/starling")
        poll(has_finished, "a first pod")
        checksum = run("cksum", starling_binary()).split()[0]
        assert namespace.kubectl("logs", "checksum").startswith(checksum), LOAD_IMAGES


@pytest.fixture
def namespace(cluster: None, tmp_path: Path) -> Iterator[Namespace]:
    with contextlib.closing(Namespace(tmp_path)) as namespace:
        yield namespace
