"""How the connector chooses its level, and steps down without losing a request."""

import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from starling.connector.errors import UnsupportedEngineError
from starling.vllm import compatibility, resume
from starling.vllm import ladder as ladder_module
from starling.vllm.indexer import describe_indexer
from starling.vllm.ladder import Ladder, Level, report_error
from starling.vllm.releases import check_release
from starling.vllm.scheduler import LoadResults


@pytest.fixture
def hooks(monkeypatch: pytest.MonkeyPatch) -> Any:
    hooks = mock.Mock()
    monkeypatch.setattr(ladder_module, "ConnectorScheduler", hooks)
    return hooks


@pytest.fixture
def ladder(hooks: Any) -> Any:
    ladder = Ladder()
    ladder.client = mock.Mock()
    ladder.scheduler = hooks
    return ladder


def start_load(ladder: Any, name: str) -> None:
    ladder.on_blocks_allocated(SimpleNamespace(request_id=name), 64)


def fail(*_: object) -> Any:
    raise KeyError("the prompt")


def test_each_error_costs_one_level_and_the_next_hello_has_the_reason(
    ladder: Any, hooks: Any
) -> None:
    assert ladder.describe({}) == {"cache": {"writes_back": True, "step_down_reason": None}}

    assert ladder.call(fail, "default") == "default"
    reason = "a hook of the connector raised KeyError; see the engine's log"
    assert ladder.describe({}) == {"cache": {"writes_back": False, "step_down_reason": reason}}
    ladder.client.session.abort.assert_called_once()
    hooks.stop_write_back.assert_called_once()

    for _ in range(2):
        ladder.call(fail, None)
    assert ladder.describe({}) == {"no-connector": reason}
    hooks.abandon.assert_called_once()


def test_vllm_is_notified_exactly_once_of_each_load_that_an_error_interrupts(
    ladder: Any, hooks: Any
) -> None:
    for name in ("done", "pending"):
        start_load(ladder, name)
    assert ladder.step(lambda _: LoadResults({"done"})) == LoadResults({"done"})

    hooks.on_blocks_allocated.side_effect = fail
    start_load(ladder, "never sent")
    hooks.needs_step = False
    assert ladder.needs_step

    lost = {"pending", "never sent"}
    assert ladder.step(lambda _: LoadResults()) == LoadResults(lost, lost)
    assert ladder.step(lambda _: LoadResults({"pending"}, {"pending"})) == LoadResults()


def test_scheduler_that_keeps_failing_is_dropped(ladder: Any) -> None:
    start_load(ladder, "a")
    assert ladder.step(fail) == LoadResults({"a"}, {"a"})

    for _ in range(2):
        assert ladder.step(fail) == LoadResults()
    assert not ladder.needs_step


def test_errors_in_resuming_end_resumption_even_without_write_back(ladder: Any) -> None:
    ladder.start_at(Level.PLAIN_SAVES, None)
    for _ in range(2):
        report_error(AttributeError())
        ladder.step(lambda _: LoadResults())
    assert "AttributeError" in ladder.describe({})["cache"]["step_down_reason"]


def test_request_that_cannot_be_resumed_is_aborted_for_the_node_to_resubmit(ladder: Any) -> None:
    # It lacks an attribute that the hook reads.
    request = SimpleNamespace(request_id="a", client_index=3, abort_immediately=False)
    core_class = type("Core", (mock.Mock,), {"preprocess_add_request": lambda _: (request, 0)})
    resume.wrap_preprocessing(core_class)
    core = core_class()

    assert core.preprocess_add_request() == (request, 0)
    assert request.abort_immediately
    core._send_abort_outputs_to_client.assert_called_once_with(["a"], 3)

    ladder.step(lambda _: LoadResults())
    assert ladder.level == Level.PLAIN_SAVES


def test_newer_releases_are_accepted_but_not_qualified() -> None:
    assert check_release("0.36.1") is None
    for version in ("0.360.0", "1.36.0rc1"):
        assert "not qualified" in str(check_release(version))


@pytest.mark.parametrize("version", ["0.35.1", "0.4.0", "dev"])
def test_old_release_is_refused_with_a_remedy(version: str) -> None:
    with pytest.raises(UnsupportedEngineError, match=r"vllm==0\.36"):
        check_release(version)


def test_backend_that_supports_no_connector_is_refused() -> None:
    def backend(name: str, is_supported: bool) -> Any:
        return SimpleNamespace(get_name=lambda: name, supports_kv_connector=lambda: is_supported)

    with pytest.raises(UnsupportedEngineError, match="backend QSA supports no"):
        compatibility.check_backends([backend("FLASH_ATTN", True), backend("QSA", False)])


def model(max_model_len: int, **settings: object) -> Any:
    config = SimpleNamespace(to_dict=lambda: settings)
    return SimpleNamespace(hf_text_config=config, max_model_len=max_model_len)


def test_indexer_is_located_within_a_block() -> None:
    sizes = {"0.attn": 100, "0.indexer.k_cache": 10, "1.attn": 100, "1.keys": 10}
    specs = {"1.keys": SimpleNamespace(cache_role="indexer", tokens_per_state=4)}

    indexer = describe_indexer(model(9000, dsa_config={"index_topk": 512}), specs, sizes, 64)
    assert indexer == {"num_dense_tokens": 2048, "pages": [(100, 10), (210, 10)]}
    assert describe_indexer(model(512, index_topk=512), specs, sizes, 64) is None


def test_sparse_model_whose_indexer_is_not_found_is_refused() -> None:
    assert describe_indexer(model(9000), {}, {"0.attn": 100}, 64) is None
    with pytest.raises(UnsupportedEngineError, match="indexer"):
        describe_indexer(model(9000, index_topk=512), {}, {"0.attn": 100}, 64)


def test_qualification_fails_on_a_new_read_of_the_transfer_config(tmp_path: Path) -> None:
    script = Path(__file__).parents[2] / "scripts/check_vllm_reads.py"
    reviewed = tmp_path / "reviewed.txt"
    reviewed.write_text("# Known.\nmodel.py Model.check 1\n")

    def check(source: str) -> tuple[int, str]:
        (tmp_path / "model.py").write_text(f"class Model:\n def check(config):\n  {source}\n")
        command = [sys.executable, script, tmp_path, reviewed]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        return result.returncode, result.stdout

    assert check("config.kv_transfer_config")[0] == 0
    source = "config.kv_transfer_config, getattr(config, 'kv_transfer_config')"
    assert check(source) == (1, "model.py Model.check 2\n")
