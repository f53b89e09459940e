"""Rollouts with the quick start's values, as a client of the Service sees them."""

import json
from collections import Counter
from pathlib import Path
from typing import Any

from images import PYTHON_IMAGE
from namespace import TIMEOUT_S, Namespace, poll

STREAM_SECONDS = 90
STEP_MS = 250
STREAM_TOKENS = STREAM_SECONDS * 1000 // STEP_MS + 4

SLOW_ENGINE = {
    "workerDefaults": {
        "settings": {"timing": "/timing/timing.toml"},
        "volumes": [{"name": "timing", "configMap": {"name": "timing"}}],
        "volumeMounts": [{"name": "timing", "mountPath": "/timing"}],
    }
}
NEW_PODS = {"podDefaults": {"podAnnotations": {"upgraded": "true"}}}
NEW_REVISION = {"workerDefaults": {"settings": {"label": "revision=2"}}}
ONE_OF_EACH = {
    "gateway": {"replicas": 1},
    "router": {"replicas": 1},
    "workers": {"simulated": {"replicas": 1}},
}


class Traffic:
    """The pod that runs traffic.py."""

    def __init__(self, namespace: Namespace) -> None:
        self.namespace = namespace
        script = Path(__file__).with_name("traffic.py").read_text()
        arguments = [namespace.api_key(), str(STREAM_TOKENS)]
        namespace.run_pod("traffic", PYTHON_IMAGE, "python3", "-c", script, *arguments)

        self._wait_for_phase("Running")
        poll(lambda: len(self.outcomes("stream_start")) >= 2, "streams")

    def outcomes(self, kind: str = "") -> list[Any]:
        """Returns the outcomes so far, after checking that no request of any kind has failed."""
        lines = self.namespace.kubectl("logs", "traffic").splitlines()
        outcomes = [json.loads(line) for line in lines]

        failures = [str(outcome) for outcome in outcomes if "error" in outcome]
        assert not failures, f"{len(failures)} of {len(outcomes)} failed:\n" + "\n".join(failures)
        return [outcome for outcome in outcomes if kind in ("", outcome["kind"])]

    def model_version(self) -> str:
        return self.outcomes("chat")[-1]["result"]

    def finish(self) -> None:
        self.namespace.exec("traffic", "touch", "/tmp/stop")
        self._wait_for_phase("Succeeded")

    def _wait_for_phase(self, phase: str) -> None:
        condition = f"--for=jsonpath={{.status.phase}}={phase}"
        self.namespace.kubectl("wait", "pod/traffic", condition, f"--timeout={TIMEOUT_S}s")


def test_no_request_fails_during_upgrade_new_revision_rollback_and_scale_down(
    namespace: Namespace,
) -> None:
    def roll_out(*values: Any) -> None:
        namespace.install(SLOW_ENGINE, *values, example="simulated")
        namespace.wait_for_rollout()

    timing = f"timing.toml=[curve.terms]\nstep_ms = {STEP_MS:.1f}"
    namespace.kubectl("create", "configmap", "timing", f"--from-literal={timing}")
    roll_out()
    first_pods = namespace.pods()
    traffic = Traffic(namespace)
    first_version = traffic.model_version()

    roll_out(NEW_PODS)
    assert first_pods.keys().isdisjoint(namespace.pods())
    assert traffic.model_version() == first_version

    roll_out(NEW_PODS, NEW_REVISION)
    assert traffic.model_version() != first_version

    namespace.helm("rollback", "starling", 1)
    namespace.wait_for_rollout()
    assert traffic.model_version() == first_version

    roll_out(ONE_OF_EACH)
    assert len(namespace.pods("app.kubernetes.io/name=starling")) == 3
    traffic.finish()

    streams = traffic.outcomes("stream")
    assert {stream["result"] for stream in streams} == {STREAM_TOKENS}
    assert min(stream["seconds"] for stream in streams) >= STREAM_SECONDS

    lengths = [turn["result"] for turn in traffic.outcomes("turn")]
    assert lengths == sorted(set(lengths)), "each turn must include the earlier ones"
    assert len(traffic.outcomes("retrieve")) == len(lengths)
    print(Counter(outcome["kind"] for outcome in traffic.outcomes()))
