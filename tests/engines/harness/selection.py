"""Keeps test cases out of the default selection of `make test-engines`."""

import pytest


def full_only(*values: object) -> object:
    """Returns a parameter set that starts a vLLM server and runs only with `--full`."""
    return pytest.param(*values, marks=[pytest.mark.vllm, pytest.mark.full])
