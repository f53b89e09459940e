"""Installs the virtual environments that bench/requirements describes. Standard library only."""

import os
import subprocess
import sys
from pathlib import Path

from harness import DOWNLOADS, ROOT


def install(name: str, *pip_flags: str) -> Path:
    """Returns the environment's Python, after installing it if it is missing or its requirements have changed."""
    requirements = ROOT / f"bench/requirements/{name}.txt"
    directory = DOWNLOADS / name
    python = directory / "bin/python"
    installed = directory / "requirements.txt"
    if installed.exists() and installed.read_text() == requirements.read_text():
        return python

    if sys.version_info < (3, 11):
        sys.exit("this benchmark needs Python 3.11 or newer")

    print(f"installing {requirements.relative_to(ROOT)} in {directory}", file=sys.stderr)
    create: list[str | Path] = [sys.executable, "-m", "venv", "--clear", directory]
    populate: list[str | Path] = [python, "-m", "pip", "install", "--quiet", *pip_flags, "-r", requirements]
    if subprocess.call(create) or subprocess.call(populate):
        sys.exit(f"failed to install {requirements}")

    installed.write_text(requirements.read_text())
    return python


def dynamo_variables(discovery: Path) -> dict[str, str]:
    """Returns the environment variables of Dynamo's processes. These backends need neither etcd nor NATS."""
    return os.environ | {
        "DYN_DISCOVERY_BACKEND": "file",
        "DYN_FILE_KV": str(discovery),
        "DYN_REQUEST_PLANE": "tcp",
        "DYN_EVENT_PLANE": "zmq",
        "DYN_LOG": "warn",
        "HF_HUB_OFFLINE": "1",
    }
