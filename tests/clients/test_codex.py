"""Codex CLI with the documented configuration."""

from pathlib import Path

from harness import Node
from programs import DOCUMENTED_URL, examples, run
from scenarios import ANSWER, QUESTION, REASONING, tool_call
from scripted_engine import ScriptedEngine, Turn


def test_shell_tool_call(engine: ScriptedEngine, node: Node, tmp_path: Path) -> None:
    config = examples("toml")["Codex CLI"].replace(DOCUMENTED_URL, node.url)
    (tmp_path / "config.toml").write_text(config)
    call = tool_call("exec_command", cmd="echo $((3 * 7)) degrees", login=False)
    turns = [
        Turn(f"<think>{REASONING}</think>{call}", (QUESTION, "exec_command")),
        Turn(ANSWER, (call, "21 degrees")),
    ]
    # Codex's sandbox needs user namespaces, which containers often lack. It runs only the `echo`.
    command = ["codex", "exec", "--skip-git-repo-check", "--sandbox", "danger-full-access"]
    with engine.script(*turns):
        assert run(*command, QUESTION, cwd=tmp_path, CODEX_HOME=str(tmp_path)) == ANSWER
