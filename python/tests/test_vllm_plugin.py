"""What the vLLM plugin does without vLLM. tests/engines/test_codec.py runs it in vLLM."""

import sys
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest

from starling.vllm import plugin

ROOT = Path(__file__).parents[2]
GROUP = "vllm.general_plugins"


def test_wheels_and_the_source_tree_declare_the_same_entry_point():
    [source] = metadata.distributions(path=[str(ROOT / "python/src")])
    [entry] = source.entry_points.select(group=GROUP)

    assert entry.load() is plugin.register
    declaration = f'[project.entry-points."{GROUP}"]\n{entry.name} = "{entry.value}"\n'
    for project in ("pyproject.toml", "python/pyproject.toml"):
        assert declaration in (ROOT / project).read_text()


def test_release_with_other_internals_starts_without_the_plugin(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    factories = SimpleNamespace(init_scale_out_state=lambda _: "started")
    monkeypatch.setitem(sys.modules, "fastapi", SimpleNamespace())
    monkeypatch.setitem(
        sys.modules, "vllm.entrypoints.scale_out", SimpleNamespace(factories=factories)
    )

    plugin.register()

    assert factories.init_scale_out_state(SimpleNamespace()) == "started"
    assert "cannot resume the parsers" in caplog.text
