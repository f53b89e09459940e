"""The OpenAI npm package and the Vercel AI SDK, over Chat Completions and Responses."""

import json

import pytest

from programs import run
from scenarios import AFTER_TYPED, ANSWER, CHAT, FORECAST, QUESTION, TOOL_LOOP, TYPED
from scripted_engine import MODEL, ScriptedEngine

SCENARIOS = {
    "chat": ([CHAT], ANSWER),
    "streaming": ([CHAT], ANSWER),
    "toolLoop": (TOOL_LOOP, ANSWER),
    "typedOutput": ([TYPED, AFTER_TYPED], FORECAST.model_dump()),
}


@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.parametrize("api", ["chat", "responses"])
@pytest.mark.parametrize("client", ["openai", "vercel"])
def test_scenario(engine: ScriptedEngine, client: str, api: str, scenario: str) -> None:
    turns, expected = SCENARIOS[scenario]
    with engine.script(*turns):
        assert json.loads(run("node", f"{client}.js", api, scenario, MODEL, QUESTION)) == expected
