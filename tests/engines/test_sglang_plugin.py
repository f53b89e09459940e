"""The connector's plugin within SGLang's argument resolution. No server starts."""

import json
import os
import subprocess
from pathlib import Path

import pytest
import tomllib

from harness.engines import ROOT, Sglang

pytestmark = pytest.mark.sglang

LINKER = [
    "--enable-unified-cache-external-linker",
    "--unified-cache-external-linker-backend=dynamic",
    "--unified-cache-external-linker-config",
    json.dumps({"linker": "StarlingLinker", "linker_module_path": "starling.sglang"}),
]


def install_entry_point(site: Path) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    group = "sglang.srt.plugins"
    entries = project["entry-points"][group]

    metadata = site / "starling_mesh-0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: starling-mesh\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text(f"[{group}]\nstarling = {entries['starling']}\n")


def test_linker_gets_its_page_size_and_never_prevents_a_start(tmp_path: Path) -> None:
    def model(model_type: str, architecture: str, **fields: object) -> list[str]:
        directory = tmp_path / model_type
        directory.mkdir()
        config = {"model_type": model_type, "architectures": [architecture], **fields}
        (directory / "config.json").write_text(json.dumps(config))
        return [f"--model-path={directory}", "--device=cpu", "--attention-backend=torch_native"]

    llama = model("llama", "LlamaForCausalLM")
    windowed = model("gpt_oss", "GptOssForCausalLM", layer_types=["sliding_attention"] * 36)
    recurrent = model("qwen3_next", "Qwen3NextForCausalLM")
    cases = [
        (llama, [1, False]),
        ([*llama, *LINKER], [16, True]),
        ([*llama, *LINKER, "--page-size=1"], [1, True]),
        ([*llama, *LINKER, "--chunked-prefill-size=1000"], [1, True]),
        ([*recurrent, *LINKER, "--disable-overlap-schedule"], [1, True]),
        (model("whisper", "WhisperForConditionalGeneration") + LINKER, [1, False]),
        ([*windowed, *LINKER, "--attention-backend=triton"], [1, False]),
    ]

    install_entry_point(tmp_path)
    env = os.environ | Sglang.base_env()
    env["PYTHONPATH"] += f":{tmp_path}"
    script = ROOT / "tests/engines/environments/resolve_sglang_arguments.py"
    command = [Sglang.base_command()[0], script, json.dumps([flags for flags, _ in cases])]
    output = subprocess.check_output(command, env=env, timeout=300)

    assert json.loads(output.splitlines()[-1]) == [expected for _, expected in cases]
