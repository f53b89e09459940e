"""The systemd unit, run by a real systemd that is process 1 of a sandbox."""

import contextlib
import os
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from commands import TOOLS, CommandError, run
from harness import ROOT, Process, starling_binary, wait_until
from harness.client import API_KEY

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="the sandbox needs root")

# The sandbox has no other units, so nothing else starts.
UNITS = {
    "default.target": "[Unit]",
    "sysinit.target": "[Unit]",
    "starling.service": (ROOT / "deploy/starling.service").read_text(),
    "starling.service.d/log.conf": "[Service]\nStandardOutput=append:/etc/starling.log",
}


@pytest.fixture
def cgroup() -> Iterator[Path]:
    mount = run("findmnt", "--types=cgroup2", "--noheadings", "--output=TARGET").split()[0]
    path = Path(mount) / f"starling-test-{secrets.token_hex(4)}"
    path.mkdir()
    yield path
    (path / "cgroup.kill").write_text("1")
    wait_until(lambda: "populated 0" in (path / "cgroup.events").read_text(), "an empty cgroup")
    run("find", path, "-type", "d", "-delete")


def boot(etc: Path, cgroup: Path) -> list[object]:
    """Starts systemd with `etc` as /etc, and returns the prefix of commands in its sandbox."""
    for name, text in UNITS.items():
        (etc / "units" / name).parent.mkdir(parents=True, exist_ok=True)
        (etc / "units" / name).write_text(text)
    sandbox = (
        "--as-pid-1 --unshare-pid --unshare-net --unshare-ipc --unshare-uts --unshare-cgroup "
        "--cap-add ALL --cap-drop CAP_SYS_BOOT --cap-drop CAP_SYS_MODULE --cap-drop CAP_SYS_TIME "
        "--ro-bind /usr /usr --symlink usr/bin /bin --symlink usr/lib /lib "
        "--symlink usr/lib64 /lib64 --proc /proc --ro-bind /proc/sys /proc/sys --dev /dev "
        "--tmpfs /run --dir /tmp --dir /var --dir /var/tmp --tmpfs /usr/local/bin "
        "--clearenv --setenv container test --setenv SYSTEMD_UNIT_PATH /etc/units "
        "--setenv SYSTEMD_GENERATOR_PATH /none"
    ).split()
    # Without /sys, systemd would mount it, and then create cgroups outside of its own.
    sandbox += ["--ro-bind", "/sys", "/sys"]
    sandbox += ["--bind", etc, "/etc", "--bind", cgroup, "/sys/fs/cgroup"]
    sandbox += ["--ro-bind", starling_binary(), "/usr/local/bin/starling"]
    enter_cgroup = ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', cgroup]
    init = ["sh", "-c", "mount --make-rshared / && exec /lib/systemd/systemd"]
    process = Process([*enter_cgroup, TOOLS / "bwrap", *sandbox, *init], {}, etc / "systemd.log")
    children = Path(f"/proc/{process.child.pid}/task/{process.child.pid}/children")

    def enter() -> list[object] | None:
        assert process.is_running(), process.log()
        with contextlib.suppress(CommandError):
            prefix = ["nsenter", "--all", "--root", f"--target={children.read_text().strip()}"]
            run(*prefix, "systemctl", "is-system-running")
            return prefix
        return None

    return wait_until(enter, "systemd")


def test_unit_serves_with_private_keys_until_they_are_removed(tmp_path: Path, cgroup: Path) -> None:
    etc = tmp_path / "etc"
    config = etc / "starling"
    config.mkdir(parents=True)
    run(starling_binary(), "keys", "new", config / "cluster.key")
    (etc / "group").write_text("starling-keys:x:990:\n")
    (config / "api-keys").touch(mode=0o640)
    os.chown(config / "api-keys", 0, 990)
    (config / "api-keys").write_text(API_KEY)
    (config / "starling.toml").write_text('engine = "simulated"')
    sandbox = boot(etc, cgroup)

    def show(name: str) -> str:
        return run(*sandbox, "systemctl", "show", "--value", "-p", name, "starling").strip()

    run(*sandbox, "systemctl", "start", "starling")
    assert show("StatusText").startswith("ready name=")
    assert int(show("UID")) > 0
    chat = ["/usr/local/bin/starling", "chat", "--url=http://127.0.0.1:8000", "-m", "Hello"]
    assert run(*sandbox, *chat, "--max-tokens=4", f"--api-key={API_KEY}")
    with pytest.raises(CommandError, match="API key"):
        run(*sandbox, *chat)

    (config / "api-keys").write_text("another-key")
    wait_until(lambda: "reloaded API keys" in (etc / "starling.log").read_text(), "a reload")
    with pytest.raises(CommandError, match="API key"):
        run(*sandbox, *chat, f"--api-key={API_KEY}")

    run(*sandbox, "systemctl", "stop", "starling")
    assert show("Result") == "success"
    assert "node stopped" in (etc / "starling.log").read_text()
