"""The Compose file, the release workflow and the systemd unit, checked by their own tools."""

import json
import re
from pathlib import Path

from control_plane import CHART, TOOLS, run
from harness import ROOT, starling_binary


def test_compose_file_is_valid_and_starling_accepts_its_flags() -> None:
    compose = [TOOLS / "docker-compose", "--file", ROOT / "deploy/compose.yaml"]
    services = json.loads(run(*compose, "config", "--format=json"))["services"]
    run(starling_binary(), "config", *services["starling"]["command"][1:])
    events = json.loads(services["vllm"]["command"][-1])
    for endpoint in (events["endpoint"], events["replay_endpoint"]):
        address = endpoint.replace("*", "vllm")
        assert any(flag.endswith(address) for flag in services["starling"]["command"])


def test_release_workflow_is_valid() -> None:
    run(TOOLS / "actionlint", ROOT / ".github/workflows/release.yaml")


def test_systemd_unit_is_valid(tmp_path: Path) -> None:
    text = (ROOT / "deploy/starling.service").read_text()
    unit = tmp_path / "starling.service"
    unit.write_text(text.replace("/usr/local/bin/starling", str(starling_binary())))
    # Unknown directives are only warnings.
    assert run("sh", "-c", 'systemd-analyze verify "$0" 2>&1', unit) == ""


def test_artifacts_have_the_version_of_the_binary() -> None:
    version = run(starling_binary(), "--version").split()[1]
    for path, pattern in [
        (CHART / "Chart.yaml", r"^version: (.*)"),
        (CHART / "Chart.yaml", r"^appVersion: (.*)"),
        (ROOT / "deploy/compose.yaml", r"image: starling:(.*)"),
        (ROOT / "python/pyproject.toml", r'^version = "(.*)"'),
    ]:
        assert re.findall(pattern, path.read_text(), re.MULTILINE) == [version], path
