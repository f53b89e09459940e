"""The wheel that `make dist` built, in a new virtual environment without Rust."""

import sys
from pathlib import Path

import pytest

from control_plane import run
from harness import ROOT, Client, Process, free_port, wait_until

WHEELS = list(ROOT.glob("dist/*.whl"))


@pytest.mark.skipif(not WHEELS, reason="run `make dist` first")
def test_installed_wheel_serves_and_provides_the_connector(tmp_path: Path) -> None:
    [wheel] = WHEELS
    run(sys.executable, "-m", "venv", tmp_path / "venv")
    bin_dir = tmp_path / "venv/bin"
    run(bin_dir / "pip", "install", wheel)
    clean_env = ["env", "-i", f"PATH={bin_dir}", f"HOME={tmp_path}"]
    run(*clean_env, "python", "-c", "import starling, starling.vllm.compatibility")

    client = Client(free_port())
    flags = ["--engine=simulated", "--bind=127.0.0.1:0", f"--http=127.0.0.1:{client.port}"]
    node = Process([*clean_env, "starling", "up", *flags], {}, tmp_path / "node.log")
    try:
        wait_until(lambda: "ready name=" in node.log(), "the node")
        assert client.complete("Hello").text
    finally:
        node.close()
