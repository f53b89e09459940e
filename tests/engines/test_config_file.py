"""The node reads an engine's `--config` file as PyYAML does, in seeded random files.

A managed SGLang gets a file that the node writes from its own reading of the user's. The test
compares the arguments that the two files yield.
"""

import json
import os
import random
import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml

from harness import starling_binary
from harness.process import WAIT_TIMEOUT_S

ENTRIES_PER_FILE = 150
WORDS = "yes No ON off y n true False ~ null NULL None .inf -.INF .NaN 2026-01-31 1e-5 a/b".split()
FRAGMENTS = [*"ab #:,-{}[]'\"\\\n\t%&*!|>é€😀\x7f\x85\u2028", ": ", " #", "{{ x }}", "\n\n", "  "]


def random_plain_scalar(rng: random.Random) -> str:
    """Returns text that is, or nearly is, a number or another special word of YAML 1.1."""
    if rng.random() < 0.2:
        return rng.choice(WORDS)
    parts = [rng.choice(["", "", "-", "+"]), rng.choice(["", "", "", "0", "0x", "0b", "0o", "."])]
    parts += [rng.choice("1179"), *rng.choices("0011234789_", k=rng.randrange(9))]
    parts += [rng.choice(["", "", "", ".", ".50", ".0_1", ":30", ":7:61", ":05.5", "k", "F"])]
    parts += [rng.choice(["", "", "", "e3", "e+17", "E-09", "e-3"])]
    return "".join(parts)


class Plain(str):
    """A scalar that is written without quotes, whatever it then means."""


class Dumper(yaml.SafeDumper):
    """Writes each node in a random style."""

    rng = random.Random()

    def represent_data(self, data: Any) -> Any:
        if isinstance(data, Plain):
            return yaml.ScalarNode(self.resolve(yaml.ScalarNode, data, (True, False)), str(data))
        node = super().represent_data(data)
        if isinstance(node, yaml.CollectionNode):
            node.flow_style = self.rng.random() < 0.3
        elif isinstance(data, str):
            node.style = self.rng.choice([None, None, "'", '"', "|", ">"])
            # YAML 1.2 no longer takes these for line breaks.
            if {"\x85", "\u2028"} & set(data):
                node.style = '"'
        return node


def random_scalar(rng: random.Random) -> str:
    if rng.random() < 0.6:
        return Plain(random_plain_scalar(rng))
    return "".join(rng.choices(FRAGMENTS + WORDS[:6], k=rng.randrange(12)))


def random_mapping(rng: random.Random, earlier: list[dict[Any, Any]]) -> dict[Any, Any]:
    """Repeats earlier mappings, which the dumper writes as aliases."""
    mapping: dict[Any, Any] = {}
    for key in rng.sample("abcdef", rng.randrange(4)):
        value = random_scalar(rng)
        # JSON has no dates, and the node keeps infinite numbers only as text.
        mapping[key] = "" if value in WORDS[12:16] else value
    if earlier and rng.random() < 0.5:
        key = rng.choice([Plain("<<"), "nested"])
        # If two merged mappings inherit one entry, PyYAML's result depends on its release. The node
        # follows the specification, as PyYAML did up to 6.0.3.
        unrelated = [each for each in earlier if "<<" not in each]
        mapping[key] = rng.choice([rng.choice(earlier), rng.choices(unrelated, k=2)])
    if len(earlier) < 6:
        earlier.append(mapping)
    return mapping


def random_file(rng: random.Random) -> str:
    earlier: list[dict[Any, Any]] = []
    kinds = [
        *[lambda: random_scalar(rng)] * 3,
        lambda: [random_scalar(rng) for _ in range(rng.randrange(4))],
        lambda: random_mapping(rng, earlier),
    ]
    entries = {f"flag-{index}": rng.choice(kinds)() for index in range(ENTRIES_PER_FILE)}

    Dumper.rng = rng
    text: str = yaml.dump(
        entries,
        Dumper=Dumper,
        sort_keys=False,
        indent=rng.choice([2, 4]),
        width=rng.choice([20, 200]),
        allow_unicode=rng.random() < 0.5,
        explicit_start=rng.random() < 0.5,
    )
    text = rng.choice(["", "\ufeff"]) + rng.choice(["", "# a: comment\n\n"]) + text
    return text.replace("\n", rng.choice(["\n", "\r\n"]))


def read_arguments(path: Path) -> dict[str, Any]:
    """Converts each entry as vLLM and SGLang do."""

    def convert(value: Any) -> Any:
        if isinstance(value, list):
            return [str(item) for item in value]
        if isinstance(value, dict):
            return json.dumps(value)
        return value if isinstance(value, bool) else str(value)

    entries = yaml.safe_load(path.read_text(encoding="utf-8"))
    return {key: convert(value) for key, value in entries.items()}


@pytest.mark.parametrize("seed", range(int(os.environ.get("STARLING_TEST_YAML_FILES", 20))))
def test_node_reads_the_values_that_pyyaml_reads(tmp_path: Path, seed: int) -> None:
    original, rewritten = tmp_path / "engine.yaml", tmp_path / "rewritten.yaml"
    original.write_bytes(random_file(random.Random(seed)).encode())
    engine = tmp_path / "engine"
    engine.write_text(f'#!/bin/sh\ncp "$2" {rewritten}\nexit 1\n')
    engine.chmod(0o700)

    flags = ["--engine=sglang", "--kv-connector=off", "--bind=127.0.0.1:0", "--http=127.0.0.1:0"]
    command = [starling_binary(), "up", *flags, "--data-dir", tmp_path, "--", engine]
    node = subprocess.run(
        [*command, "--config", original], capture_output=True, text=True, timeout=WAIT_TIMEOUT_S
    )
    assert rewritten.exists(), node.stderr

    expected, actual = read_arguments(original), read_arguments(rewritten)
    assert actual.pop("api-key")
    for key, value in yaml.safe_load(original.read_text(encoding="utf-8")).items():
        if isinstance(value, dict):
            # The two libraries space their JSON differently.
            actual[key] = json.dumps(json.loads(actual[key]))
    assert actual == expected
