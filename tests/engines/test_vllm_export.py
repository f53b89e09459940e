"""The export of vLLM's extensible KV cache, with vLLM's allocator on the driver emulator."""

import os
import subprocess
from pathlib import Path

import pytest

from harness import ForkedVllm
from harness.cuda_emulator import CudaEmulator

pytestmark = pytest.mark.vllm


def test_extensible_cache_is_exported_withdrawn_and_restored(tmp_path: Path) -> None:
    directory = Path(__file__).parent
    vllm = ForkedVllm.on_release("0.36.0")
    env = os.environ | vllm.base_env() | CudaEmulator(tmp_path).env()
    env["PYTHONPATH"] += f":{directory}/harness"
    command = [vllm.python(), directory / "vllm_export_script.py", tmp_path / "kv"]

    result = subprocess.run(command, env=env, capture_output=True, text=True, timeout=600)

    assert result.returncode == 0, result.stderr
