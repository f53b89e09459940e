"""A gateway in front of the scripted engine. Clients find it through their usual variables."""

import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness import Cluster, Node
from harness.client import API_KEY
from scripted_engine import ScriptedEngine, write_model

# Keep the clients from contacting their vendors. They read these variables on import.
os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"
os.environ["OPENAI_AGENTS_DISABLE_TRACING"] = "1"


@pytest.fixture(scope="session")
def model_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("model")
    write_model(directory)
    return directory


@pytest.fixture(scope="session")
def engine() -> Iterator[ScriptedEngine]:
    with ScriptedEngine() as engine:
        threading.Thread(target=engine.serve_forever, daemon=True).start()
        yield engine
        engine.shutdown()


@pytest.fixture(scope="session", autouse=True)
def node(engine: ScriptedEngine, model_path: Path) -> Iterator[Node]:
    with Cluster() as cluster, pytest.MonkeyPatch.context() as patch:
        node = cluster.up("--engine", "vllm", "--engine-url", engine.url, "--model", model_path)
        patch.setenv("OPENAI_BASE_URL", f"{node.url}/v1")
        patch.setenv("OPENAI_API_KEY", API_KEY)
        patch.setenv("ANTHROPIC_BASE_URL", node.url)
        patch.setenv("ANTHROPIC_API_KEY", API_KEY)
        patch.delenv("ANTHROPIC_AUTH_TOKEN", raising=False)
        yield node
        assert "panicked" not in node.log()


@pytest.fixture(scope="module")
def anyio_backend() -> str:
    return "asyncio"
