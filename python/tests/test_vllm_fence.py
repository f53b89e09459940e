"""What the connector reports when vLLM's API changes weights or adapters."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from starling.connector.errors import UnsupportedEngineError
from starling.connector.state import EngineState
from starling.connector.weights import describe_files
from starling.vllm.fence import WeightFence, wrap_engine_core
from starling.vllm.weights import create_loader


def write_checkpoint(directory: Path, tensors: str = "ab", **config: object) -> str:
    directory.mkdir(exist_ok=True)
    (directory / "config.json").write_text(json.dumps(config))
    header = json.dumps(dict.fromkeys(tensors)).encode()
    (directory / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header)
    return str(directory)


class Core:
    """Has the signatures of vLLM's `EngineCore`. Also stands in for its scheduler and connector."""

    def __init__(self, path: str, load_format: str = "auto") -> None:
        model: Any = SimpleNamespace(
            model=path, revision=None, model_weights="", enable_sleep_mode=True
        )
        loader = create_loader(model, load_format)
        self.vllm_config = SimpleNamespace(model_config=model)
        self.scheduler = SimpleNamespace(get_kv_connector=lambda: self)
        self.state = EngineState(loader.startup_source, {})
        self.weight_fence = WeightFence(
            self.state, loader, self._announce, lambda _: None, lambda: None, self._on_error
        )
        self.events: list[str] = []

    @property
    def model(self) -> Any:
        return self.state.report["model"]

    def _announce(self) -> None:
        self.events.append("updating" if self.model["is_updating"] else "ready")

    def _on_error(self, error: Exception) -> None:
        self.events.append(type(error).__name__)

    def collective_rpc(
        self, method: str, timeout: Any = None, args: Any = (), kwargs: Any = None
    ) -> None:
        self.events.append(method)
        if timeout == 0:
            raise TimeoutError

    def add_lora(self, lora_request: Any) -> None: ...
    def reset_prefix_cache(self, reset_running_requests: bool = False) -> None: ...
    def set_weight_version(self, weight_version: str) -> None: ...
    def sleep(self, level: int = 1) -> None: ...
    def wake_up(self) -> None: ...


@pytest.fixture
def core(tmp_path: Path) -> Core:
    wrap_engine_core(Core)
    return Core(write_checkpoint(tmp_path / "old"))


def test_node_hears_of_a_reload_before_it_begins(core: Core, tmp_path: Path) -> None:
    path = write_checkpoint(tmp_path / "new")
    core.collective_rpc("reload_weights", kwargs={"weights_path": path})

    assert core.events == ["updating", "reload_weights", "ready"]
    assert core.model["source"] == {"files": describe_files(path)}
    assert not core.state.is_current(0, None)
    assert core.state.is_current(core.state.report["serial"], None)


@pytest.mark.parametrize("difference", [{"tensors": "a"}, {"rope_theta": 500}])
def test_checkpoint_of_another_structure_does_not_identify_a_reload(
    core: Core, tmp_path: Path, difference: Any
) -> None:
    path = write_checkpoint(tmp_path / "new", **difference)
    core.collective_rpc("reload_weights", kwargs={"weights_path": path})
    assert core.model["source"] is None


def test_failed_reload_is_reported_until_the_next_update(core: Core) -> None:
    with pytest.raises(TimeoutError):
        core.collective_rpc("reload_weights", timeout=0)
    assert core.model["source"] is None and core.model["has_failed"]
    assert core.events[-1] == "ready"

    core.collective_rpc("reload_weights")
    assert not core.model["has_failed"]


def test_random_weights_are_unidentified(tmp_path: Path) -> None:
    assert Core(write_checkpoint(tmp_path), "dummy").model["source"] is None


def test_weight_transfer_is_one_update(core: Core) -> None:
    calls = ["start_weight_update", "update_weights", "update_weights", "finish_weight_update"]
    for method in calls:
        core.collective_rpc(method)
    assert core.events == ["updating", *calls, "ready"]


def test_refused_transfer_changes_nothing_and_a_failed_one_never_serves(core: Core) -> None:
    before = core.model
    with pytest.raises(TimeoutError):
        core.collective_rpc("start_weight_update", timeout=0)
    assert core.model == before

    core.collective_rpc("start_weight_update")
    with pytest.raises(TimeoutError):
        core.collective_rpc("finish_weight_update", timeout=0)
    assert core.model["is_updating"]


def test_version_names_only_one_update(core: Core) -> None:
    for expected in ["step-1", None]:
        core.collective_rpc("a_trainers_own_method")
        core.set_weight_version("step-1")
        assert (core.model["source"], core.model["version"]) == (None, expected)


def test_version_without_an_update_is_a_change_of_weights(core: Core) -> None:
    core.collective_rpc("reload_weights")
    core.state.record_step()
    serial = core.state.report["serial"]

    core.set_weight_version("step-1")
    assert core.model["source"] is None and not core.state.is_current(serial, None)


def test_only_a_sleep_that_discards_the_weights_changes_them(core: Core) -> None:
    core.collective_rpc("has_incomplete_weight_update")
    core.reset_prefix_cache(True)
    for level in [1, 2]:
        core.sleep(level)
        core.wake_up()
        assert core.state.is_current(0, None) == (level == 1)


def test_adapter_is_stale_once_reloaded_or_overwritten(core: Core, tmp_path: Path) -> None:
    adapter: Any = SimpleNamespace(
        lora_name="law",
        lora_int_id=1,
        load_inplace=False,
        lora_path=write_checkpoint(tmp_path / "law"),
    )
    core.add_lora(adapter)
    serial = core.state.report["serial"]
    core.add_lora(adapter)
    assert core.state.is_current(serial, adapter)

    adapter.load_inplace = True
    core.add_lora(adapter)
    assert not core.state.is_current(serial, adapter)
    assert core.state.is_current(serial, None)

    assert not core.state.has_modified_files(adapter)
    write_checkpoint(tmp_path / "law", tensors="abc")
    assert core.state.has_modified_files(adapter)


def test_release_whose_changes_could_go_unseen_is_refused() -> None:
    with pytest.raises(UnsupportedEngineError, match="collective_rpc"):
        wrap_engine_core(type("Renamed", (Core,), {"collective_rpc": lambda self, name: None}))


def test_change_on_top_of_a_tag_is_unknown_until_the_node_declares_it(core: Core) -> None:
    for _ in range(2):
        core.set_weight_version("starling-1-a")
        assert core.model["version"] == "starling-1-a"
        core.collective_rpc("a_trainers_own_method")
        core.set_weight_version("step-1")
        assert core.model["version"] == "starling-0-1"


def test_rollback_restores_the_source_of_the_start(core: Core) -> None:
    source = core.model["source"]
    core.set_weight_version("starling-0-1")
    core.collective_rpc("reload_weights")
    assert core.model["version"] == "starling-0-1"

    core.set_weight_version("default")
    assert (core.model["source"], core.model["version"]) == (source, None)


@pytest.mark.parametrize(
    ("broken", "events"),
    [("begin_update", ["KeyError", "train"]), ("finish_update", ["updating", "train", "KeyError"])],
)
def test_error_of_the_fence_is_reported_and_the_method_runs_once(
    core: Core, broken: str, events: list[str]
) -> None:
    setattr(core.state, broken, lambda *_: {}["renamed"])
    core.collective_rpc("train")
    assert core.events == events


def test_error_of_the_method_is_not_the_fences(core: Core) -> None:
    with pytest.raises(TimeoutError):
        core.collective_rpc("train", timeout=0)
    assert core.events == ["updating", "train", "ready"]
