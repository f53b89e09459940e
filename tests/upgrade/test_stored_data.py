"""A new build serves what an older one has stored.

STARLING_TEST_BINARY is the old build, and STARLING_TEST_NEW_BINARY the new one.
"""

import pytest

from deployment import Deployment, new_release, old_release
from harness import Cluster
from harness.process import WAIT_TIMEOUT_S


def test_new_build_serves_the_same_adapters_weights_and_actors() -> None:
    with Cluster() as cluster:
        deployment = Deployment(cluster)
        deployment.fill()
        before = deployment.observe()
        deployment.stop()

        deployment.start(new_release())
        assert deployment.observe() == before
        deployment.wait_for_overdue_reminder()

        # The writer is still the writer, and what it saves opens too.
        deployment.update_weights("step-2")
        deployment.ledger("alice", "add", "third")
        changed = deployment.observe()
        assert changed["weights"][0] == "2" and changed["actor"] == ["first", "second", "third"]
        deployment.stop()
        deployment.start(new_release())
        assert deployment.observe() == changed


@pytest.mark.parametrize("is_seed_old", [True, False])
def test_first_release_and_a_later_one_refuse_each_other(is_seed_old: bool) -> None:
    if old_release().version() != "0.2.0":
        pytest.skip("the old build is not 0.2.0")

    with Cluster() as cluster:
        seed = cluster.up("--role", "router")
        joiner = cluster.join(seed, "--role", "router")
        assert (joiner.terminate(), seed.terminate()) == (0, 0)

        (joiner if is_seed_old else seed).command[0] = str(new_release().binary)
        seed.spawn()
        seed.wait_ready()
        joiner.spawn()

        assert joiner.child.wait(WAIT_TIMEOUT_S) == 1
        # The seed words the refusal, and that of 0.2.0 refers to the guide.
        remedy = "upgrades.md" if is_seed_old else "stop all nodes"
        for text in ("starling 0.2.0", f"starling {new_release().version()}", remedy):
            assert text in joiner.log()
