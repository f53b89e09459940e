"""The container image that STARLING_TEST_IMAGE names."""

import os
from pathlib import Path
from subprocess import check_output

from harness import ROOT, Client, Process, free_port, wait_until
from harness.process import WAIT_TIMEOUT_S

IMAGE = os.environ["STARLING_TEST_IMAGE"]
DOCKER_RUN = ["docker", "run", "--rm", "--network=host", "--cap-drop=ALL"]


def run_in_image(program: str, *arguments: str) -> bytes:
    command = [*DOCKER_RUN, f"--entrypoint={program}", IMAGE, *arguments]
    return check_output(command, timeout=WAIT_TIMEOUT_S)


def test_image_serves_and_exits_cleanly_on_sigterm(tmp_path: Path) -> None:
    client = Client(free_port())
    flags = ["--engine=simulated", "--bind=127.0.0.1:0", f"--http=127.0.0.1:{client.port}"]
    node = Process([*DOCKER_RUN, IMAGE, "up", *flags], {}, tmp_path / "node.log")
    try:
        wait_until(lambda: not node.is_running() or "ready name=" in node.log(), "the node")
        assert node.is_running(), node.log()

        assert client.complete("Hello").text
        assert node.terminate() == 0
    finally:
        node.close()


def test_image_holds_the_released_binary() -> None:
    in_image = run_in_image("sha256sum", "/opt/starling/bin/starling")
    in_dist = check_output(["sha256sum", ROOT / "dist/starling"])

    assert in_image.split()[0] == in_dist.split()[0]


def test_unprivileged_user_can_copy_the_files_for_engine_containers() -> None:
    assert int(run_in_image("id", "-u")) != 0

    directories = [f"/opt/starling/{name}" for name in ("bin", "python", "ucx")]
    run_in_image("cp", "-R", *directories, "/tmp")


def test_ucx_runs_and_has_cuda_and_verbs_modules() -> None:
    assert b"Transport: tcp" in run_in_image("/opt/starling/ucx/bin/ucx_info", "-d")

    modules = run_in_image("ls", "/opt/starling/ucx/lib/ucx").split()
    assert {b"libuct_cuda.so.0", b"libuct_ib.so.0"} <= set(modules)
