"""Runs the Python blocks of every Markdown page against a node with the simulated engine.

A block that declares an actor, an endpoint or a model is served by a process of its own. The
page's other blocks then run in order as one program. Both may omit `import starling`, and use
`await` outside a function. To exempt a block, precede it with `<!-- not run: REASON -->`.
"""

import json
import os
import re
import subprocess
import textwrap
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.process import BaseProcess

import pytest
from example_process import start_blocks
from local_node import ROOT, TIMEOUT, Node, wait_until

PYTHON_BLOCK = re.compile(
    r"(?P<exemption><!-- not run: [^\n]+ -->\s*)?"
    r"^ *(?P<fence>`{3,}|~{3,}) *(?i:py|python3?)\b[^\n]*\n(?P<code>.*?)^ *(?P=fence)",
    re.MULTILINE | re.DOTALL,
)
DECLARATION = re.compile(
    r'^@starling\.(?P<kind>\w+)\(\s*"(?P<name>[^"]+)".*?^(?:class|async def) (?P<symbol>\w+)',
    re.MULTILINE | re.DOTALL,
)

# The address, models and worker profile that the pages assume.
DOCUMENTED_URL = "http://127.0.0.1:8000"
MODEL_NAMES = "HuggingFaceTB/SmolLM2-135M-Instruct,my-model"
PROFILES = "[profiles.qwen]\nserved-model-name = 'qwen'\nengine = 'simulated'"


def python_blocks(markdown: str) -> list[str]:
    """Returns the blocks to run, padded so that tracebacks show the page's line numbers."""
    return [
        "\n" * markdown.count("\n", 0, block.start("code")) + textwrap.dedent(block["code"])
        for block in PYTHON_BLOCK.finditer(markdown)
        if not block["exemption"]
    ]


def find_examples() -> dict[str, list[str]]:
    """Returns the blocks of each page that has any, including pages that are not committed yet."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"]
    pages = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    texts = {page: (ROOT / page).read_text("utf-8") for page in pages if (ROOT / page).exists()}
    return {page: blocks for page, text in texts.items() if (blocks := python_blocks(text))}


EXAMPLES = find_examples()


@pytest.fixture
def node(stopped_node: Node) -> Node:
    (stopped_node.home / "profiles.toml").write_text(PROFILES)
    stopped_node.start(
        "--engine=simulated",
        f"--model={os.environ['STARLING_TEST_MODEL']}",
        f"--served-model-name={MODEL_NAMES}",
        "--max-model-len=320",
        f"--actor-store={stopped_node.home / 'store'}",
        "--worker-profiles=profiles.toml",
        "--label=zone=north",
        role="gateway,router,worker",
    )
    wait_until(stopped_node.models)
    return stopped_node


@contextmanager
def run_blocks(node: Node, page: str, blocks: list[str]) -> Iterator[BaseProcess]:
    """Starts a process, and on leaving the context checks that it exits with success."""
    url = f"http://{node.info()['http']}"
    env = {
        "STARLING_PYTHON_SOCKET": str(node.socket),
        "OPENAI_BASE_URL": f"{url}/v1",
        "OPENAI_API_KEY": "none",
        "ANTHROPIC_BASE_URL": url,
        "ANTHROPIC_API_KEY": "none",
        "no_proxy": "127.0.0.1",
    }
    blocks = [block.replace(DOCUMENTED_URL, url) for block in blocks]

    process = start_blocks(ROOT / page, blocks, node.home, env)
    try:
        yield process
        process.join(TIMEOUT)
        assert process.exitcode == 0, f"an example in {page} failed; see the captured traceback"
    finally:
        process.kill()


def served_names(node: Node) -> set[str]:
    rows = [row for row in json.loads(node.instances()) if row["routable"] == "yes"]
    return {row["model"] or row["endpoint"].removeprefix("starling/actors/") for row in rows}


@contextmanager
def serve_block(node: Node, page: str, block: str) -> Iterator[None]:
    declarations = list(DECLARATION.finditer(block))
    if "starling.run(" not in block:
        block += f"starling.run({', '.join(each['symbol'] for each in declarations)})"

    with run_blocks(node, page, [block]) as process:
        names = {each["name"] for each in declarations}
        wait_until(lambda: not process.is_alive() or names <= served_names(node))
        assert process.is_alive(), f"the example that serves {names} exited"

        # The pages call their models with curl.
        for declaration in declarations:
            if declaration["kind"] == "model":
                assert node.complete("hello", model=declaration["name"])["choices"][0]["text"]

        yield
        process.terminate()


@pytest.mark.parametrize("page", EXAMPLES)
def test_examples_run_with_real_model_tokenizer(node: Node, page: str) -> None:
    servers = [block for block in EXAMPLES[page] if DECLARATION.search(block)]
    clients = [block for block in EXAMPLES[page] if block not in servers]

    with ExitStack() as processes:
        for block in servers:
            processes.enter_context(serve_block(node, page, block))
        processes.enter_context(run_blocks(node, page, clients))


def test_blocks_run_unless_exempted() -> None:
    page = (
        "<!-- not run: needs vLLM -->\n```python\na\n```\n1. Item\n   ```py title=x\n   b\n   ```"
    )
    assert [block.strip() for block in python_blocks(page)] == ["b"]
    assert "README.md" in EXAMPLES
