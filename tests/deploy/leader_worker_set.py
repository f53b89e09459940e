"""Stands in for the LeaderWorkerSet API (leaderworkerset.x-k8s.io/v1) and its controller.

The definition has the documented fields that Starling uses, and admits no others. The API server
validates the pod template when `create_pods` makes pods of it.
"""

from typing import Any

from control_plane import Namespace

GROUP = "leaderworkerset.x-k8s.io"
LABEL = "leaderworkerset.sigs.k8s.io/"
ANY = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}


def _object(*required: str, **properties: Any) -> Any:
    return {"type": "object", "required": required, "properties": properties}


def _choice(*values: str) -> Any:
    return {"type": "string", "enum": values}


SCHEMA = _object(
    spec=_object(
        "leaderWorkerTemplate",
        replicas={"type": "integer", "default": 1},
        startupPolicy=_choice("LeaderCreated", "LeaderReady"),
        leaderWorkerTemplate=_object(
            "workerTemplate",
            size={"type": "integer"},
            restartPolicy=_choice("RecreateGroupOnPodRestart", "None"),
            workerTemplate=ANY,
        ),
    ),
    status=_object(replicas={"type": "integer"}, hpaPodSelector={"type": "string"}),
)
SCALE = {
    "specReplicasPath": ".spec.replicas",
    "statusReplicasPath": ".status.replicas",
    "labelSelectorPath": ".status.hpaPodSelector",
}


def install_definition(namespace: Namespace) -> None:
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": SCHEMA},
        "subresources": {"status": {}, "scale": SCALE},
    }
    names = {"kind": "LeaderWorkerSet", "plural": "leaderworkersets"}
    namespace.apply(
        {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"leaderworkersets.{GROUP}"},
            "spec": {"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]},
        }
    )
    namespace.kubectl("wait", "--for=condition=Established", "crd", "--all")


def create_pods(namespace: Namespace, name: str) -> list[Any]:
    """Creates the pods of a set with the controller's names and labels, and sets its selector."""
    namespace.control_plane.start_controllers()
    namespace.kubectl("wait", "--for=create", "serviceaccount/default", "--timeout=120s")
    spec = namespace.get("leaderworkerset", name)["spec"]
    template = spec["leaderWorkerTemplate"]["workerTemplate"]

    pods = []
    for group in range(spec["replicas"]):
        for rank in range(spec["leaderWorkerTemplate"]["size"]):
            indexes = {"name": name, "group-index": str(group), "worker-index": str(rank)}
            labels = {LABEL + key: value for key, value in indexes.items()}
            metadata = {
                "name": f"{name}-{group}-{rank}" if rank else f"{name}-{group}",
                "labels": template["metadata"]["labels"] | labels,
            }
            pods.append({**template, "apiVersion": "v1", "kind": "Pod", "metadata": metadata})
            namespace.apply(pods[-1])

    selector = f"{LABEL}name={name},{LABEL}worker-index=0"
    patch = f'--patch={{"status": {{"hpaPodSelector": "{selector}"}}}}'
    namespace.kubectl(
        "patch", "leaderworkerset", name, "--subresource=status", "--type=merge", patch
    )
    return pods


def arguments(pod: Any) -> list[str]:
    """Returns the container's arguments, with the pod's name and labels filled in."""
    metadata = pod["metadata"]
    fields = {f"metadata.labels['{key}']": value for key, value in metadata["labels"].items()}
    fields["metadata.name"] = metadata["name"]

    [container] = pod["spec"]["containers"]
    arguments = container["args"]
    for variable in container["env"]:
        path = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
        if path in fields:
            arguments = [text.replace(f"$({variable['name']})", fields[path]) for text in arguments]
    return list(arguments)
