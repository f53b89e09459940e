"""llm-comply, which validates responses and events against the APIs' published schemas."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from harness import Cluster
from harness.client import API_KEY
from scripted_engine import GREETING, ScriptedEngine

CALL = '<tool_call>\n{"name": "get_weather", "arguments": {"location": "Paris"}}\n</tool_call>'
# The tests of reasoning run only for models with such names.
MODEL = "gpt-5-claude-sonnet-4"
# Starling does not compact conversations, and the scripted engine takes no images.
NOT_OFFERED = ("compact", "image")


def reply(prompt: str) -> str:
    if "Show your reasoning" in prompt:
        return "<think>It is 555.</think>555"
    return CALL if "get_weather" in prompt else GREETING


@pytest.mark.parametrize("api", ["open-responses", "openai-chat", "anthropic"])
def test_responses_match_the_published_schemas(
    model_path: Path, engine: ScriptedEngine, api: str
) -> None:
    command = [str(Path(sys.executable).with_name("llm-comply")), "--json", "--format", api]
    with Cluster() as cluster, engine.replying(reply):
        node = cluster.up(
            "--engine-url", engine.url, "--model", model_path, "--served-model-name", MODEL
        )
        command += ["--base-url", f"{node.url}/v1", "--api-key", API_KEY, "--model", MODEL]
        run = subprocess.run(command, capture_output=True, text=True, timeout=120)

    results = json.loads(run.stdout)["results"]
    offered = [it for it in results if not any(word in it["id"] for word in NOT_OFFERED)]
    assert len(offered) >= 6
    assert {it["id"]: it["errors"] for it in offered if it["status"] != "passed"} == {}
