"""The wheel and the binary in dist/."""

import re
import sys
from pathlib import Path
from subprocess import check_call, check_output

from harness import ROOT, Client, Process, free_port, wait_until

DIST = ROOT / "dist"
# The chart runs the binary in the engine's image. RHEL 9 has glibc 2.34, and Ubuntu 22.04 has 2.35.
OLDEST_GLIBC = (2, 34)
# Every worker pod copies the binary.
MAX_BINARY_BYTES = 75_000_000


def test_binary_is_within_its_size_limit() -> None:
    assert (DIST / "starling").stat().st_size <= MAX_BINARY_BYTES


def test_binary_needs_no_newer_glibc_than_engine_images_have() -> None:
    listing = check_output(["readelf", "--version-info", DIST / "starling"], text=True)
    versions = re.findall(r"GLIBC_(\d+)\.(\d+)", listing)

    assert max((int(major), int(minor)) for major, minor in versions) <= OLDEST_GLIBC


def test_installed_wheel_serves_and_provides_the_connector(tmp_path: Path) -> None:
    [wheel] = DIST.glob("*.whl")
    bin_dir = tmp_path / "venv/bin"
    check_call([sys.executable, "-m", "venv", tmp_path / "venv"])
    check_call([bin_dir / "pip", "install", wheel])

    clean_env = ["env", "-i", f"PATH={bin_dir}", f"HOME={tmp_path}"]
    check_call([*clean_env, "python", "-c", "import starling, starling.vllm.compatibility"])

    client = Client(free_port())
    flags = ["--engine=simulated", "--bind=127.0.0.1:0", f"--http=127.0.0.1:{client.port}"]
    node = Process([*clean_env, "starling", "up", *flags], {}, tmp_path / "node.log")
    try:
        wait_until(lambda: "ready name=" in node.log(), "the node")
        assert client.complete("Hello").text
    finally:
        node.close()
