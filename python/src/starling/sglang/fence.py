"""Tells the node of a change of weights before the engine computes anything with them.

Every change through SGLang's API is a control request that the scheduler handles between two steps.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Any

from starling.connector.state import EngineState
from starling.connector.weights import WeightLoader, describe_files

# Any other request with "Weight" in its name may change the weights, also in a later release.
READ_ONLY_REQUESTS = {
    "DestroyWeightsUpdateGroupReqInput",
    "GetWeightsByNameReqInput",
    "InitWeightsSendGroupForRemoteInstanceReqInput",
    "InitWeightsUpdateGroupReqInput",
    "SendWeightsToRemoteInstanceReqInput",
}
READ_ONLY_CHECKS = {"snapshot", "compare", "checksum", "raw_checksum"}

Handler = Callable[[Any], Any]


def needs_idle_cache(request: object) -> bool:
    """Returns whether SGLang may refuse the request while a job holds pages."""
    name = type(request).__name__
    return "Weight" in name or name.startswith(("FlushCache", "ReleaseMemory", "UpdateCacheLinker"))


class WeightFence:
    """`announce` sends the state, and returns once the node has ended the affected requests."""

    def __init__(
        self,
        state: EngineState,
        loader: WeightLoader,
        announce: Callable[[], None],
        sleep_discards_weights: bool,
    ) -> None:
        self._state = state
        self._loader = loader
        self._announce = announce
        self._sleep_discards_weights = sleep_discards_weights

    def dispatch(self, handle: Handler, request: Any) -> Any:
        """Runs the scheduler's handler for `request`."""
        match type(request).__name__:
            case "TokenizedGenerateReqInput" | "BatchTokenizedGenerateReqInput":
                self._state.record_step()
            case "UpdateWeightVersionReqInput":
                self._state.declare_version(request.new_version)
                self._announce()
            case "ResumeMemoryOccupationReqInput" if self._sleep_discards_weights:
                if not request.tags or "weights" in request.tags:
                    return self._update_weights(handle, request)
            case "CheckWeightsReqInput" if request.action in READ_ONLY_CHECKS:
                pass
            case name if name.startswith("LoadLoRAAdapter"):
                return self._load_adapter(handle, request)
            case name if "Weight" in name and name not in READ_ONLY_REQUESTS:
                return self._update_weights(handle, request)
        return handle(request)

    def _load_adapter(self, handle: Handler, request: Any) -> Any:
        # Nothing identifies an adapter that is sent as tensors.
        files = describe_files(getattr(request, "lora_path", f"tensors-{secrets.token_hex(16)}"))
        result = handle(request)

        if result.success:
            # SGLang reloads an evicted adapter, which changes nothing unless its files differ.
            self._state.record_adapter(request.lora_name, 0, files, is_forced=not files["stats"])
            self._announce()
        return result

    def _update_weights(self, handle: Handler, request: Any) -> Any:
        name = type(request).__name__
        source = None
        if name == "UpdateWeightFromDiskReqInput" and request.load_format in (None, "auto"):
            source = self._loader.begin_reload(request.model_path)

        was_transferring = self._state.report["model"]["is_updating"]
        if not was_transferring:
            self._state.begin_update()
            self._announce()

        result = handle(request)
        has_succeeded = getattr(result, "success", True)

        # The weights are incomplete from the beginning of a transfer until its end.
        is_transferring = was_transferring or (
            name == "BeginWeightUpdateReqInput" and has_succeeded
        )
        if not is_transferring or name == "EndWeightUpdateReqInput":
            if has_succeeded:
                self._state.finish_update(source)
            else:
                self._state.fail_update()
        if has_succeeded and (version := getattr(request, "weight_version", None)):
            self._state.declare_version(version)

        self._announce()
        return result
