"""Tells the node of a change of weights before the engine computes anything with them.

vLLM has no connector hook for this, and a poll would come after the next request. But every change
through its API is a call of `EngineCore` between two steps, so the connector wraps those methods.
"""

from __future__ import annotations

import functools
import inspect
import weakref
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any

from starling.connector.errors import UnsupportedEngineError
from starling.connector.state import EngineState
from starling.connector.weights import WeightLoader, describe_files

# Worker methods that leave the weights alone. Any other may change them, as trainers' own do.
READ_ONLY_PREFIXES = ("get_", "has_", "is_", "list_")
READ_ONLY_METHODS = {
    "check_health",
    "compute_weight_checksums",
    "flush_aux_output",
    "init_weight_transfer_engine",
    "profile",
    "release_late_interaction_query_cache",
    "save_sharded_state",
    "shutdown_weight_transfer_engine",
    "synchronize_device",
}
# The weights are incomplete from one of the first until one of the second.
TRANSFER_STARTS = {"start_weight_update", "start_draft_weight_update"}
TRANSFER_ENDS = {"finish_weight_update", "reload_weights"}

# The methods of `EngineCore` that `WeightFence` wraps, and the parameters that it reads.
WRAPPED_METHODS = {
    "add_lora": {"lora_request"},
    "collective_rpc": {"method", "args", "kwargs"},
    "reset_prefix_cache": {"reset_running_requests"},
    "set_weight_version": {"weight_version"},
    "sleep": {"level"},
    "wake_up": set(),
}

Call = Callable[[], Any]
Arguments = Mapping[str, Any]

_fences: weakref.WeakSet[WeightFence] = weakref.WeakSet()


class WeightFence:
    """Each public method runs `call`, which is `EngineCore`'s method of the same name.

    `announce` sends the state to the node, and returns once that has ended the affected requests.
    `release_blocks` makes the connector of an `EngineCore` give up the blocks that it holds.
    `write_back` starts to save the blocks that only the device has.
    `on_error` gets an error of the fence itself, after which changes can go unreported.
    """

    def __init__(
        self,
        state: EngineState,
        loader: WeightLoader,
        announce: Callable[[], None],
        release_blocks: Callable[[Any], None],
        write_back: Callable[[], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        self.on_error = on_error
        _fences.add(self)
        self._state = state
        self._loader = loader
        self._announce = announce
        self._release_blocks = release_blocks
        self._write_back = write_back
        self._has_discarded_weights = False

    def collective_rpc(self, call: Call, arguments: Arguments) -> Any:
        method = str(arguments["method"])
        if method in READ_ONLY_METHODS or method.startswith(READ_ONLY_PREFIXES):
            return call()

        source = None
        if method == "reload_weights":
            # The parameters are `weights_iterator`, `weights_path` and `is_checkpoint_format`.
            options = dict(arguments["kwargs"] or {})
            positional = arguments["args"]
            path = positional[1] if len(positional) > 1 else options.pop("weights_path", None)
            source = self._loader.begin_reload(path)
            if positional or options not in ({}, {"is_checkpoint_format": True}):
                source = None

        return self._update_weights(method, call, source)

    def set_weight_version(self, call: Call, arguments: Arguments) -> Any:
        self._state.declare_version(str(arguments["weight_version"]))
        self._announce()
        return call()

    def add_lora(self, call: Call, arguments: Arguments) -> Any:
        adapter = arguments["lora_request"]
        files = describe_files(adapter.lora_path)
        result = call()

        self._state.record_adapter(
            adapter.lora_name, adapter.lora_int_id, files, is_forced=adapter.load_inplace
        )
        self._announce()
        return result

    def sleep(self, call: Call, arguments: Arguments) -> Any:
        frees_memory = arguments["self"].vllm_config.model_config.enable_sleep_mode
        self._has_discarded_weights |= frees_memory and arguments["level"] >= 2
        # Level 0 keeps the cache, and level 2 precedes new weights. vLLM waits for the copies.
        if arguments["level"] == 1:
            self._write_back()
        return call()

    def wake_up(self, call: Call, arguments: Arguments) -> Any:
        if not self._has_discarded_weights:
            return call()
        self._has_discarded_weights = False
        return self._update_weights("wake_up", call, None)

    def reset_prefix_cache(self, call: Call, arguments: Arguments) -> Any:
        # This kind of reset is part of a pause, and raises an error if any block is held.
        if arguments["reset_running_requests"]:
            self._release_blocks(arguments["self"])
        return call()

    def _update_weights(self, method: str, call: Call, source: dict[str, Any] | None) -> Any:
        previous = self._state.report
        was_transferring = previous["model"]["is_updating"]
        if not was_transferring:
            self._state.begin_update()
            self._announce()

        try:
            result = call()
        except Exception as error:
            # A failed transfer leaves incomplete weights, which must not serve.
            if was_transferring:
                raise
            if method in TRANSFER_STARTS or f"Method {method!r} is not implemented" in str(error):
                self._state.cancel_update(previous)
            else:
                self._state.fail_update()
            self._announce()
            raise

        if method in TRANSFER_ENDS or not (was_transferring or method in TRANSFER_STARTS):
            self._state.finish_update(source)
            self._announce()
        return result


@functools.cache
def wrap_engine_core(core_class: type) -> None:
    """Routes the `WRAPPED_METHODS` through the fence of each engine's connector.

    Raises:
        UnsupportedEngineError: A method or parameter is missing, so changes could go unnoticed.
    """
    for name, parameters in WRAPPED_METHODS.items():
        method = getattr(core_class, name, None)
        if method is None or not parameters <= inspect.signature(method).parameters.keys():
            raise UnsupportedEngineError(
                f"this vLLM has changed EngineCore.{name}, so the connector cannot see changes of "
                "weights; upgrade Starling"
            )

    for name in WRAPPED_METHODS:
        setattr(core_class, name, _wrap(name, getattr(core_class, name)))


def _wrap(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    signature = inspect.signature(method)

    @functools.wraps(method)
    def wrapper(core: Any, *args: Any, **kwargs: Any) -> Any:
        bound = signature.bind(core, *args, **kwargs)
        bound.apply_defaults()

        # The method runs exactly once, whether the fence fails before it, after it or not at all.
        outcome: Future[Any] = Future()

        def call() -> Any:
            if not outcome.done():
                try:
                    outcome.set_result(method(core, *args, **kwargs))
                except Exception as error:
                    outcome.set_exception(error)
            return outcome.result()

        fence = None
        try:
            if (fence := _find_fence(core)) is not None:
                getattr(fence, name)(call, bound.arguments)
        except Exception as error:
            if not (outcome.done() and error is outcome.exception()):
                for each in [fence] if fence else list(_fences):
                    each.on_error(error)
        return call()

    return wrapper


def _find_fence(core: Any) -> WeightFence | None:
    # An engine makes calls before it has a scheduler.
    connector = core.scheduler.get_kv_connector() if hasattr(core, "scheduler") else None
    # vLLM's `MultiConnector` holds several.
    connectors = getattr(connector, "_connectors", [connector])
    return next((each.weight_fence for each in connectors if hasattr(each, "weight_fence")), None)
