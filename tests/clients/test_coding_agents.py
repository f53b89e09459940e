"""Claude Code, Codex and opencode, configured only by `starling client-config`."""

import json
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from harness import Node, starling_binary
from harness.client import API_KEY
from programs import run
from scenarios import ANSWER, QUESTION, REASONING, tool_call
from scripted_engine import CONTEXT_LENGTH, ScriptedEngine

COMMAND = "echo $((3 * 7)) degrees"
RESULT = "21 degrees"
SUMMARY = "So far, the weather files were read."
# With one token per byte, each step adds this much to the context.
STEP_BYTES = 7000


@dataclass(frozen=True)
class Agent:
    name: str
    settings_file: str
    """Where the agent reads its settings, relative to the home directory."""
    command: tuple[str, ...]
    shell_tool: str
    shell_argument: str
    compaction_request: str
    """Part of the prompt with which the agent asks for a summary."""
    other_arguments: dict[str, object] = field(default_factory=dict)

    def shell_call(self, command: str) -> str:
        return tool_call(self.shell_tool, **{self.shell_argument: command}, **self.other_arguments)


AGENTS = [
    Agent(
        name="claude-code",
        settings_file=".claude/settings.json",
        command=("claude", "--allowedTools=Bash", "--print"),
        shell_tool="Bash",
        shell_argument="command",
        compaction_request="create a detailed summary",
    ),
    Agent(
        name="codex",
        settings_file=".codex/config.toml",
        # Codex's sandbox needs user namespaces, which containers often lack.
        command=("codex", "exec", "--skip-git-repo-check", "--sandbox", "danger-full-access"),
        shell_tool="exec_command",
        shell_argument="cmd",
        compaction_request="CONTEXT CHECKPOINT COMPACTION",
        other_arguments={"login": False},
    ),
    Agent(
        name="opencode",
        settings_file=".config/opencode/opencode.json",
        command=("opencode", "run"),
        shell_tool="bash",
        shell_argument="command",
        compaction_request="summarization",
        other_arguments={"description": "Reads the weather"},
    ),
]

pytestmark = pytest.mark.parametrize("agent", AGENTS, ids=lambda agent: agent.name)


@dataclass
class Model:
    """Generates `outputs` in the agent's loop, then `ANSWER`. Other requests get a summary."""

    agent: Agent
    outputs: list[str]
    prompts: list[str] = field(default_factory=list)

    def __call__(self, prompt: str) -> str:
        has_tools = json.dumps(self.agent.shell_tool) in prompt.partition("<|im_end|>")[0]
        last_message = prompt.split("<|im_start|>")[-2]
        if not has_tools or self.agent.compaction_request in last_message:
            return SUMMARY
        self.prompts.append(prompt)
        return self.outputs.pop(0) if self.outputs else ANSWER


def converse(model: Model, engine: ScriptedEngine, node: Node, home: Path) -> None:
    """Runs the agent in an empty home directory, and checks that it reaches the answer."""
    agent = model.agent
    settings = home / agent.settings_file
    settings.parent.mkdir(parents=True)
    config = [starling_binary(), "client-config", agent.name, "--url", node.url]
    settings.write_text(run(*config, STARLING_API_KEY=API_KEY))

    project = home / "project"
    project.mkdir()
    env = {"HOME": str(home), "STARLING_API_KEY": API_KEY, "OPENCODE_DISABLE_MODELS_FETCH": "1"}
    with engine.replying(model):
        output = run(*agent.command, QUESTION, cwd=project, inherit_env=False, **env)
    assert output.endswith(ANSWER)
    assert not model.outputs


def test_tool_loop(agent: Agent, engine: ScriptedEngine, node: Node, tmp_path: Path) -> None:
    model = Model(agent, [f"<think>{REASONING}</think>{agent.shell_call(COMMAND)}"])
    converse(model, engine, node, tmp_path)

    first, second = model.prompts
    assert QUESTION in first
    assert all(text in second for text in (REASONING, COMMAND, RESULT))


@pytest.mark.parametrize("slip", ["\\d", '"hi" > other'], ids=["repaired", "ambiguous"])
def test_malformed_call_does_not_end_the_session(
    agent: Agent, engine: ScriptedEngine, node: Node, tmp_path: Path, slip: str
) -> None:
    malformed = agent.shell_call("touch ran ?").replace("?", slip)
    model = Model(agent, [malformed, agent.shell_call(COMMAND)])
    converse(model, engine, node, tmp_path)

    assert RESULT in model.prompts[-1]
    assert (tmp_path / "project" / "ran").exists() == ('"' not in slip)


def test_full_context_is_compacted(
    agent: Agent, engine: ScriptedEngine, node: Node, tmp_path: Path
) -> None:
    # The model's own text fills the context, because agents shorten or drop tool results.
    steps = range(CONTEXT_LENGTH // STEP_BYTES + 1)
    outputs = [
        f"{step:04} " * (STEP_BYTES // 5) + agent.shell_call(f"echo {step}") for step in steps
    ]
    model = Model(agent, outputs)
    converse(model, engine, node, tmp_path)

    assert SUMMARY in model.prompts[-1]
