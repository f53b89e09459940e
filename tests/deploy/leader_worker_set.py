"""The LeaderWorkerSet API: the cluster's own, or else the upstream definition alone."""

import json
import os
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest
import yaml

from namespace import RUN_ID, RUN_LABEL, Namespace, kubectl

DEFINITION = "crd/leaderworkersets.leaderworkerset.x-k8s.io"
DEFINITION_URL = (
    "https://raw.githubusercontent.com/kubernetes-sigs/lws/v0.7.0"
    "/config/crd/bases/leaderworkerset.x-k8s.io_leaderworkersets.yaml"
)
LABEL = "leaderworkerset.sigs.k8s.io/"


def read_definition() -> bytes:
    if path := os.environ.get("LWS_CRD"):
        return Path(path).read_bytes()

    try:
        return urlopen(DEFINITION_URL, timeout=30).read()
    except HTTPError:
        raise
    except URLError as error:
        if os.environ.get("CI"):
            raise
        pytest.skip(f"set LWS_CRD to a copy of {DEFINITION_URL}: {error.reason}")


def require_definition() -> None:
    """Installs the definition until the end of the run, unless the cluster has one."""
    if not kubectl("get", DEFINITION, "--ignore-not-found"):
        definition = yaml.safe_load(read_definition())
        definition["metadata"]["labels"] = {RUN_LABEL: RUN_ID}
        kubectl("apply", "--server-side", "--filename=-", stdin=json.dumps(definition))
    kubectl("wait", "--for=condition=Established", DEFINITION)


def create_pods(namespace: Namespace, name: str) -> None:
    """Creates the pods and the selector of a set, unless the cluster has its own controller."""
    if RUN_LABEL not in namespace.get(DEFINITION)["metadata"].get("labels", {}):
        return

    spec = namespace.get("leaderworkerset", name)["spec"]
    template = spec["leaderWorkerTemplate"]["workerTemplate"]
    for group in range(spec["replicas"]):
        for rank in range(spec["leaderWorkerTemplate"]["size"]):
            indexes = {"name": name, "group-index": str(group), "worker-index": str(rank)}
            labels = {LABEL + key: value for key, value in indexes.items()}
            metadata = {
                "name": f"{name}-{group}-{rank}" if rank else f"{name}-{group}",
                "labels": template["metadata"]["labels"] | labels,
            }
            pod = {**template, "apiVersion": "v1", "kind": "Pod", "metadata": metadata}
            namespace.kubectl("create", "--filename=-", stdin=json.dumps(pod))

    status = {"hpaPodSelector": f"{LABEL}name={name},{LABEL}worker-index=0"}
    patch = ["--subresource=status", "--type=merge", f"--patch={json.dumps({'status': status})}"]
    namespace.kubectl("patch", "leaderworkerset", name, *patch)
