"""A node for each test."""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from local_node import Node


@pytest.fixture
def stopped_node() -> Iterator[Node]:
    # pytest's own temporary paths can be too long for a socket.
    with tempfile.TemporaryDirectory() as home, ExitStack() as cleanup:
        yield Node(Path(home), cleanup)


@pytest.fixture
def node(stopped_node: Node) -> Node:
    stopped_node.start()
    return stopped_node
