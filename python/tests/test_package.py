"""Properties of the installed package."""

import subprocess
import sys


def test_import_loads_no_engine() -> None:
    code = "import starling, sys; assert not {'torch', 'vllm'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
