"""Properties of the installed package."""

import subprocess
import sys


def test_import_loads_no_engine_and_no_pydantic() -> None:
    code = "import starling, sys; assert not {'pydantic', 'torch', 'vllm'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
