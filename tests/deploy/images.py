"""Writes the test images to an archive, from this machine's files and without Docker.

The Starling image has the Dockerfile's layout. The Python image runs clients and a fake engine.
"""

import argparse
import hashlib
import io
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement
from tokenizers import ByteLevelBPETokenizer

ROOT = Path(__file__).resolve().parents[2]
REGISTRY = "localhost/test"
STARLING_IMAGE = f"{REGISTRY}/starling:{metadata.version('starling-mesh')}"
PYTHON_IMAGE = f"{REGISTRY}/python:local"
UTILITIES = ("cat", "cksum", "cp", "env", "rm", "sh", "sleep", "touch")
CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"

# Maps a path in an image to a file or directory of this machine, or to a file's content.
Files = dict[str, Path | bytes]


def libraries(*programs: Path) -> Files:
    listing = subprocess.run(["ldd", *programs], capture_output=True, text=True).stdout
    return {os.path.normpath(path): Path(path) for path in re.findall(r"(/\S+) \(0x", listing)}


def base_files(binary: Path) -> Files:
    utilities = {f"/usr/bin/{name}": Path(shutil.which(name) or name) for name in UTILITIES}
    utilities["/bin/sh"] = Path("/bin/sh")
    return {CERTIFICATES: Path(CERTIFICATES), **utilities, **libraries(binary, *utilities.values())}


def starling_files(binary: Path) -> Files:
    return {
        "/opt/starling/bin/starling": binary,
        "/opt/starling/python": ROOT / "python/src",
        "/opt/starling/ucx/omitted": b"",
    }


def package_paths(name: str) -> set[Path]:
    """Returns the top-level files and directories of a package and of its dependencies."""
    package = metadata.distribution(name)
    names = {file.parts[0] for file in package.files or []} - {"..", "__pycache__"}
    paths = {Path(str(package.locate_file(name))) for name in names}

    for requirement in map(Requirement, package.requires or []):
        if not requirement.marker or requirement.marker.evaluate({"extra": ""}):
            paths |= package_paths(requirement.name)
    return paths


def python_files() -> Files:
    stdlib = Path(sysconfig.get_path("stdlib"))
    unused = ("config-", "site-packages", "test")
    modules = {path for path in stdlib.iterdir() if not path.name.startswith(unused)}
    modules |= package_paths("openai") | package_paths("msgspec")
    extensions = [file for module in modules for file in module.rglob("*.so")]

    return {
        "/usr/bin/python3": Path(sys.executable),
        **{f"/usr/lib/{stdlib.name}/{module.name}": module for module in modules},
        **libraries(Path(sys.executable), *extensions),
    }


def engine_files() -> Files:
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator([], special_tokens=["</s>"], show_progress=False)
    config = {
        "model_type": "llama",
        "vocab_size": tokenizer.get_vocab_size(),
        "eos_token_id": 0,
        "max_position_embeddings": 4096,
    }

    return {
        "/usr/bin/vllm": ROOT / "tests/system/support/fake_vllm.py",
        "/model/config.json": json.dumps(config).encode(),
        "/model/tokenizer.json": tokenizer.to_str().encode(),
    }


def pack(files: Files) -> bytes:
    """Returns a tar archive whose files every user can read and run."""

    def make_public(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.mode = 0o755
        entry.uid = entry.gid = 0
        return entry

    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", dereference=True) as archive:
        for name, source in files.items():
            if isinstance(source, Path):
                archive.add(source, name, filter=make_public)
            else:
                entry = tarfile.TarInfo(name.lstrip("/"))
                entry.size = len(source)
                archive.addfile(entry, io.BytesIO(source))
    return buffer.getvalue()


class ImageArchive:
    """Images of one layer each, in the format of `docker save`."""

    def __init__(self) -> None:
        self._files: Files = {}
        self._manifest: list[object] = []

    def add(self, tag: str, entrypoint: list[str], files: Files) -> None:
        layer = self._add_blob(pack(files))
        config = {
            "os": "linux",
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{layer}"]},
            "config": {
                "Entrypoint": entrypoint,
                "Env": ["PATH=/opt/starling/bin:/usr/bin"],
                "User": "10001:10001",
            },
        }
        config_blob = self._add_blob(json.dumps(config).encode())
        self._manifest.append({"RepoTags": [tag], "Config": config_blob, "Layers": [layer]})

    def write(self, path: Path) -> None:
        manifest = json.dumps(self._manifest).encode()
        path.write_bytes(pack({**self._files, "manifest.json": manifest}))

    def _add_blob(self, content: bytes) -> str:
        digest = hashlib.sha256(content).hexdigest()
        self._files[digest] = content
        return digest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("archive", type=Path)
    parser.add_argument("--pause", type=Path, help="add a sandbox image of this catatonit binary")
    arguments = parser.parse_args()
    binary = Path(os.environ.get("STARLING_TEST_BINARY", ROOT / "target/debug/starling"))

    base = base_files(binary)
    images = ImageArchive()
    images.add(STARLING_IMAGE, ["starling"], base | starling_files(binary))
    images.add(PYTHON_IMAGE, ["python3"], base | python_files() | engine_files())
    if arguments.pause:
        images.add(f"{REGISTRY}/pause:local", ["/pause", "-P"], {"/pause": arguments.pause})
    images.write(arguments.archive)


if __name__ == "__main__":
    main()
