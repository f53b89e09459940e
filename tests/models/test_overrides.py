"""`--tokenizer`, `--chat-template` and `--max-model-len` on a worker."""

import json
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from local_node import BINARY, TIMEOUT, Node, wait_until

from conversations import message
from recording_model import byte_tokenizer


def test_flags_replace_the_model_files(tmp_path: Path) -> None:
    (tmp_path / "chat_template.jinja").write_text("{% broken %}")
    (tmp_path / "config.json").write_text('{"max_position_embeddings": 999, "eos_token_id": 257}')
    (tmp_path / "custom.jinja").write_text("<bos>{{ messages[0].content }}")
    byte_tokenizer().save(str(tmp_path / "custom.json"))
    with tempfile.TemporaryDirectory() as home, ExitStack() as cleanup:
        node = Node(Path(home), cleanup)
        node.start(
            "--engine=simulated",
            f"--model={tmp_path}",
            f"--tokenizer={tmp_path}/custom.json",
            f"--chat-template={tmp_path}/custom.jinja",
            "--max-model-len=8",
            role="gateway,router,worker",
        )
        wait_until(node.models)
        body = {"model": "simulated", "messages": [message("user", "abc")], "ignore_eos": True}
        with node.http("chat/completions", **body) as response:
            usage = json.load(response)["usage"]
        assert (usage["prompt_tokens"], usage["total_tokens"]) == (4, 8)


def test_broken_template_fails_at_startup(tmp_path: Path) -> None:
    command = [BINARY, "up", "--engine=simulated", "--bind=127.0.0.1:0", "--http=127.0.0.1:0"]
    command += [f"--data-dir={tmp_path}", "--chat-template={% if %}"]
    result = subprocess.run(command, env={}, capture_output=True, text=True, timeout=TIMEOUT)
    assert result.returncode == 1
    assert "syntax error" in result.stderr and "pass --chat-template" in result.stderr
