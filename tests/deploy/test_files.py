"""The Compose file and the systemd unit, checked by their own tools."""

import json
from pathlib import Path

from commands import TOOLS, run
from harness import ROOT, starling_binary


def test_compose_file_is_valid_and_starling_accepts_its_flags() -> None:
    compose = [TOOLS / "docker-compose", "--file", ROOT / "deploy/compose.yaml"]
    services = json.loads(run(*compose, "config", "--format=json"))["services"]
    run(starling_binary(), "config", *services["starling"]["command"][1:])
    events = json.loads(services["vllm"]["command"][-1])
    for endpoint in (events["endpoint"], events["replay_endpoint"]):
        assert any(flag.endswith(endpoint) for flag in services["starling"]["command"])
        for service in services.values():
            targets = [volume["target"] for volume in service["volumes"]]
            assert any(endpoint.startswith(f"ipc://{target}/") for target in targets)


def test_systemd_unit_is_valid(tmp_path: Path) -> None:
    text = (ROOT / "deploy/starling.service").read_text()
    unit = tmp_path / "starling.service"
    unit.write_text(text.replace("/usr/local/bin/starling", str(starling_binary())))
    # Unknown directives are only warnings.
    assert run("sh", "-c", 'systemd-analyze verify "$0" 2>&1', unit) == ""
