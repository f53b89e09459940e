"""The commands of docs/guides/operate/backup.md as they are written there, and a frozen backup."""

import os
import re
import shutil
import subprocess
from pathlib import Path

from deployment import MODEL, Deployment
from harness import ROOT, Cluster

GUIDE = (ROOT / "docs/guides/operate/backup.md").read_text()
BACK_UP_NODE, BACK_UP_ACTORS, RESTORE_NODE, RESTORE_ACTORS = re.findall(
    r"```sh\n(.*?)```", GUIDE, re.DOTALL
)


def run(script: str, **variables: Path) -> None:
    env = {**os.environ, **{name: str(path) for name, path in variables.items()}}
    subprocess.run(["sh", "-euc", script], env=env, check=True)


def test_restore_returns_to_the_backup_of_a_live_cluster() -> None:
    with Cluster() as cluster:
        deployment = Deployment(cluster)
        deployment.fill()
        before = deployment.observe()
        request = {"model": MODEL, "input": "Hello", "max_output_tokens": 16}
        response = deployment.writer.post("/v1/responses", request)

        backup = cluster.dir / "backup"
        for node in deployment.nodes:
            run(BACK_UP_NODE, DATA_DIR=node.data_dir, BACKUP=backup / node.name)
        deployment.stop_actors()
        run(BACK_UP_ACTORS, ACTOR_STORE=deployment.actor_store, BACKUP=backup)
        deployment.start_actors()
        assert backup.stat().st_mode & 0o077 == 0

        deployment.update_weights("step-2")
        deployment.cli("adapters", "remove", "law")
        deployment.ledger("alice", "add", "later")
        deployment.stop()

        for node in deployment.nodes:
            replaced = cluster.dir / f"replaced-{node.name}"
            run(RESTORE_NODE, DATA_DIR=node.data_dir, BACKUP=backup / node.name, REPLACED=replaced)
        replaced = cluster.dir / "replaced-actors"
        run(RESTORE_ACTORS, ACTOR_STORE=deployment.actor_store, BACKUP=backup, REPLACED=replaced)
        deployment.start(deployment.release)

        assert deployment.observe() == before
        deployment.wait_for_overdue_reminder()
        for node in deployment.nodes:
            assert node.get(f"/v1/responses/{response['id']}") == response
        deployment.update_weights("step-3")


def test_restore_leaves_the_directories_of_other_nodes(tmp_path: Path) -> None:
    data_dir, backup = tmp_path / "data", tmp_path / "backup"
    other = data_dir / "nodes" / "other"
    other.mkdir(parents=True)
    run(BACK_UP_NODE, DATA_DIR=data_dir, BACKUP=backup)
    run(RESTORE_NODE, DATA_DIR=data_dir, BACKUP=backup, REPLACED=tmp_path / "replaced")

    assert other.exists()


def test_commands_follow_a_linked_directory_and_keep_a_training_run(tmp_path: Path) -> None:
    real, link, backup = tmp_path / "real", tmp_path / "link", tmp_path / "backup"
    real.mkdir()
    link.symlink_to(real)
    (real / "training-run.json").write_text("saved")
    run(BACK_UP_NODE, DATA_DIR=link, BACKUP=backup)
    run(BACK_UP_ACTORS, ACTOR_STORE=link, BACKUP=tmp_path)

    for script, source in [(RESTORE_NODE, backup), (RESTORE_ACTORS, tmp_path)]:
        (real / "training-run.json").write_text("changed")
        (real / "later").touch()
        replaced = tmp_path / f"replaced-{source.name}"
        run(script, DATA_DIR=link, ACTOR_STORE=link, BACKUP=source, REPLACED=replaced)

        assert link.is_symlink() and (replaced / "later").exists()
        assert {it.name: it.read_text() for it in real.iterdir()} == {"training-run.json": "saved"}


def test_frozen_actor_store_opens_with_its_states_and_reminders() -> None:
    with Cluster() as cluster:
        deployment = Deployment(cluster)
        deployment.stop()
        shutil.rmtree(deployment.actor_store)
        shutil.copytree(ROOT / "tests/golden/stored/actor-store/2", deployment.actor_store)
        deployment.start(deployment.release)

        deployment.wait_for_overdue_reminder()
        assert deployment.ledger("alice", "entries") == ["first", "second"]
        assert deployment.ledger("bob", "entries") == []
