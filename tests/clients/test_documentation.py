"""The Python and JavaScript examples in docs/guides/build/clients.md."""

import pytest

from programs import examples, run
from scripted_engine import GREETING


@pytest.mark.parametrize("section", examples("python"))
def test_python_example(section: str) -> None:
    assert run("python", "-c", examples("python")[section]) == GREETING


@pytest.mark.parametrize("section", examples("js"))
def test_javascript_example(section: str) -> None:
    assert run("node", "--input-type=module", "--eval", examples("js")[section]) == GREETING
