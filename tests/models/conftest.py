"""One node serves all tests, each of which registers its model as a Python worker."""

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from local_node import Node

# Gateways format dates in UTC.
os.environ["TZ"] = "UTC"
time.tzset()


@pytest.fixture(scope="session")
def node() -> Iterator[Node]:
    # pytest's own temporary paths can be too long for a socket.
    with tempfile.TemporaryDirectory() as home, ExitStack() as cleanup:
        node = Node(Path(home), cleanup)
        # Without a parser, templates with an unsupported tool call format also accept tools.
        node.start("--tool-call-parser=none", "--log-level=error")
        yield node
