"""Every generation recipe in the newest vLLM's source package, through `starling up --dry-run`."""

import json
import os
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path
from urllib.parse import urljoin
from urllib.request import urlopen

import pytest

from harness.engines import ForkedVllm
from harness.paths import ENGINES, NEWEST_VLLM, starling_binary

pytestmark = pytest.mark.vllm


def download_sdist() -> Path:
    """pip would run the package's build to download it."""
    path = ENGINES / f"vllm-{NEWEST_VLLM}.tar.gz"
    if not path.exists():
        usage = subprocess.check_output(
            [sys.executable, "-m", "pip", "download", "--help"],
            text=True,
            env=os.environ | {"COLUMNS": "999"},
        )
        [configured] = re.findall(r"--index-url <url>[^(]*\(default ([^)]+)\)", usage)
        index = configured.rstrip("/") + "/vllm/"
        [link] = re.findall(f'href="([^"]*{path.name})', urlopen(index, timeout=60).read().decode())
        path.write_bytes(urlopen(urljoin(index, link), timeout=60).read())
    return path


def test_vllm_accepts_the_final_command_of_every_recipe(tmp_path: Path) -> None:
    vllm = ForkedVllm.on_release(NEWEST_VLLM)
    arguments = [starling_binary(), vllm.script_command(tmp_path)[0], download_sdist()]
    command = [vllm.python(), "-m", "dry_run_recipes", *map(str, arguments)]
    output = subprocess.check_output(
        command, env=os.environ | vllm.base_env(), text=True, cwd=tmp_path
    )
    results = json.loads(output.splitlines()[-1])

    counts = Counter((it["strategy"], *row) for it in results for row in it["capabilities"].items())
    for key, count in sorted(counts.items()):
        print(count, *key)
    invalid = [f"{it['model']}: {it['invalid']:.120}" for it in results if "invalid" in it]
    print("vLLM rejects these recipes as published:", *invalid, sep="\n")

    errors = [
        f"{it['model']}, {it['strategy']}: {it['error']}" for it in results if it.get("error")
    ]
    assert not errors, "\n".join(errors)
    assert len(results) - len(invalid) > 300
    assert counts["wide EP", "exact-routing", "on"] > 0
    assert counts["wide EP", "exact-routing", "off"] == 0
    assert counts["prefill", "disaggregation", "off"] == 0
