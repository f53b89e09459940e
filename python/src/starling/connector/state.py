"""Which weights and adapters the engine holds, in the form of the node's `StateReport`."""

from __future__ import annotations

import re
import secrets
import time
from typing import Protocol

from .client import Message
from .weights import describe_files

# vLLM does not tell the engine when an adapter is unloaded, so the oldest loads are forgotten.
MAX_ADAPTERS = 1024
# The versions that the node declares; see its `WeightsTag`.
TAG_PATTERN = re.compile(r"starling-\d+-[0-9a-f]+")
UNKNOWN_TAG = "starling-0-1"


class Adapter(Protocol):
    lora_name: str
    lora_path: str


class EngineState:
    """Changes on the engine's thread. `report` is replaced whole, so any thread may read it."""

    def __init__(self, source: Message | None, configuration: Message | None) -> None:
        model = {
            "epoch": 0,
            "is_updating": False,
            "has_failed": False,
            "source": source,
            "version": None,
            "configuration": configuration,
        }
        self.report: Message = {"serial": 0, "model": model, "adapters": {}}
        self._weights_serial = 0
        self._last_version = "default"
        self._awaits_version = False
        self._is_tagged = False

    def begin_update(self) -> None:
        self._weights_serial = time.monotonic_ns()
        tag = UNKNOWN_TAG if self._is_tagged else None
        self._update_model(
            epoch=secrets.randbits(63), is_updating=True, has_failed=False, source=None, version=tag
        )

    def finish_update(self, source: Message | None) -> None:
        self._awaits_version = True
        self._update_model(is_updating=False, source=source)

    def fail_update(self) -> None:
        """Some of the weights may have been replaced. A tag already marks them as unknown."""
        self._awaits_version = True
        self._update_model(is_updating=False, has_failed=not self._is_tagged, source=None)

    def cancel_update(self, previous_report: Message) -> None:
        self._update_model(**previous_report["model"])

    def record_step(self) -> None:
        """A version that is declared after the weights have served belongs to a later change."""
        self._awaits_version = False

    def declare_version(self, version: str) -> None:
        """Names the last update. Without one, the weights have changed outside the API."""
        is_rollback = version == "default" and self._last_version == UNKNOWN_TAG
        if is_rollback or TAG_PATTERN.fullmatch(version):
            self._is_tagged = not is_rollback
            self._last_version = version
            self._awaits_version = False
            self._weights_serial = time.monotonic_ns()
            self._update_model(version=None if is_rollback else version, has_failed=False)
            return

        if version == self._last_version:
            return

        if not (self._awaits_version or self.report["model"]["is_updating"]):
            self.begin_update()
            self.finish_update(None)
        self._last_version = version
        self._awaits_version = False

        if not self._is_tagged:
            self._weights_serial = time.monotonic_ns()
            self._update_model(version=version, has_failed=False)

    def record_adapter(self, name: str, load_id: int, files: Message, is_forced: bool) -> None:
        """Records a load, unless it repeats the last one under `name` and is not forced."""
        adapters = dict(self.report["adapters"])
        previous = adapters.pop(name, {})
        load = {"id": load_id, "files": files}
        # Each of several API servers adds the same adapter, which vLLM loads once.
        if load.items() <= previous.items() and not is_forced:
            return

        serial = time.monotonic_ns()
        adapters[name] = {**load, "serial": serial, "is_replacement": bool(previous)}
        newest = dict(list(adapters.items())[-MAX_ADAPTERS:])
        self.report = {**self.report, "serial": serial, "adapters": newest}

    def is_current(self, serial: int, adapter: Adapter | None) -> bool:
        """Returns whether a request runs on the weights that the report `serial` described."""
        load = adapter and self.report["adapters"].get(adapter.lora_name)
        return serial >= self._weights_serial and (not load or serial >= load["serial"])

    def has_modified_files(self, adapter: Adapter | None) -> bool:
        """Returns whether reading the adapter again gives other weights than were reported."""
        if adapter is None or not (load := self.report["adapters"].get(adapter.lora_name)):
            return False
        files = describe_files(adapter.lora_path)
        return bool(files["stats"]) and files != load["files"]

    def _update_model(self, **fields: object) -> None:
        model = {**self.report["model"], **fields}
        self.report = {**self.report, "serial": time.monotonic_ns(), "model": model}
