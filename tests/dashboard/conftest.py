"""Browser and cluster fixtures."""

import shutil
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from harness import Cluster
from harness.process import WAIT_TIMEOUT_S

BROWSERS = ["chromium-headless-shell", "chromium", "google-chrome"]
# The browser logs these itself when a test withholds the API key or stops the node.
NETWORK_ERROR = "Failed to load resource"


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    executable = next(filter(None, map(shutil.which, BROWSERS)), None)
    assert executable, "these tests need Chromium; see docs/development/testing.md"
    expect.set_options(timeout=WAIT_TIMEOUT_S * 1000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=executable)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster() as cluster:
        yield cluster


@pytest.fixture
def page(browser: Browser, cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[Page]:
    """A page that must log no error. It closes before the cluster stops."""
    errors: list[str] = []
    with browser.new_context(
        viewport={"width": 1400, "height": 900}, reduced_motion="reduce"
    ) as context:
        context.set_default_timeout(WAIT_TIMEOUT_S * 1000)
        page = context.new_page()
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda entry: entry.type == "error" and errors.append(entry.text))
        yield page
    if request.node.get_closest_marker("network_errors"):
        errors = [error for error in errors if not error.startswith(NETWORK_ERROR)]
    assert errors == []
