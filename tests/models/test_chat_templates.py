"""Compares prompts with those of `transformers`, for every template in the `trl` package."""

import copy
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from jinja2 import TemplateError
from local_node import Node
from transformers import PreTrainedTokenizerFast

from conversations import (
    CONVERSATIONS,
    NESTED,
    QUERY,
    QUESTION,
    SYSTEM,
    TOOL_DESCRIPTION,
    USER,
    message,
)
from recording_model import RecordingModel, byte_tokenizer, package_path, serve

TEMPLATES = sorted(package_path("trl", "trl/chat_templates").glob("*.jinja"))
assert TEMPLATES
SPECIAL_TOKENS = {"bos_token": "<bos>", "eos_token": "<eos>", "pad_token": "<pad>"}
REFERENCE = PreTrainedTokenizerFast(tokenizer_object=byte_tokenizer(), **SPECIAL_TOKENS)


@contextmanager
def serve_template(node: Node, directory: Path, source: str) -> Iterator[RecordingModel]:
    byte_tokenizer().save(str(directory / "tokenizer.json"))
    (directory / "special_tokens_map.json").write_text(json.dumps(SPECIAL_TOKENS))
    (directory / "chat_template.jinja").write_text(source)
    with serve(node, directory) as model:
        yield model


def reference_prompt(source: str, body: dict[str, Any]) -> str | None:
    """Renders a request in the first message format in which the template shows all of it."""
    markers = [QUESTION, QUERY, TOOL_DESCRIPTION]
    required = [marker for marker in markers if marker in str(body)]
    for as_parts, parse_arguments in [(False, json.loads), (False, str), (True, json.loads)]:
        messages = [copy.deepcopy(entry) for entry in body["messages"]]
        for entry in messages:
            text = entry["content"] or ""
            entry["content"] = [{"type": "text", "text": text}] if as_parts else text
            for call in entry.get("tool_calls", []):
                call["function"]["arguments"] = parse_arguments(call["function"]["arguments"])
        with suppress(TemplateError, TypeError):
            prompt = REFERENCE.apply_chat_template(
                messages,
                tools=body.get("tools"),
                chat_template=source,
                add_generation_prompt=True,
                tokenize=False,
                **body.get("chat_template_kwargs", {}),
            )
            if all(marker in prompt for marker in required):
                return prompt
    return None


def compare(model: RecordingModel, source: str, body: dict[str, Any]) -> str | None:
    """Describes the first difference from the reference, if any."""
    expected = reference_prompt(source, body)
    if expected is None:
        return None
    prompt = model.render(body)
    # The date in the prompt may have changed since the first reference.
    if prompt == expected or prompt == reference_prompt(source, body):
        return None
    start = max(0, len(os.path.commonprefix([prompt, expected])) - 30)
    return f"got {prompt[start:][:100]!r}, expected {expected[start:][:100]!r}"


@pytest.mark.parametrize("path", TEMPLATES, ids=lambda path: path.stem)
def test_prompts_match_transformers(node: Node, tmp_path: Path, path: Path) -> None:
    source = path.read_text()
    with serve_template(node, tmp_path, source) as model:
        differences = {name: compare(model, source, body) for name, body in CONVERSATIONS.items()}
        report = "\n".join(f"{name}: {text}" for name, text in differences.items() if text)
        assert not report, report
        assert reference_prompt(source, CONVERSATIONS["one turn"])
        if SYSTEM["content"] in (reference_prompt(source, {"messages": [SYSTEM, USER]}) or ""):
            prompt = model.render({"messages": [SYSTEM, message("developer", "Whisper."), USER]})
            assert SYSTEM["content"] in prompt and "Whisper." in prompt


EXPRESSIONS = r"""
values | select('iterable') | list, values | select('sequence') | list, missing is iterable
values | select('number') | list, values | select('mapping') | list, ([1] + [2]) is sequence
values | map('string') | list, values | map('trim') | list, values | map('safe') | join
values | join('|'), [{'a': 1}] | join(attribute='a'), values[1:3], values + [(1,)]
values | tojson, values | tojson(true), values | tojson(indent=2, sort_keys=true)
values | tojson(separators=(',', ':'), ensure_ascii=false), values[-1] | dictsort
'a' ~ none ~ true ~ 1.0 ~ missing ~ ['b', {'c': none}], 7 / 2, -7 // 2, 2.5 | round
missing | default, none | default(1), '' | default('a', true), 0 | d(2, boolean=true)
missing | default(none), missing | length, missing | list, missing == none, unk_token is defined
'x' | int, ' 4 ' | int, '4.7' | int, 'x' | int(3), 'x' | float, none | int
'<a href="/">\'&' | e | join, 'a b-c' | wordcount, 'a\nb' | indent(2), '%s=%d' | format('a', 1)
'a b c'.split(maxsplit=1), 'a,b,c'.split(',', 1), 'a,b,c'.rsplit(',', 1), ' a  b '.split()
'a=b=c'.partition('='), 'a=b=c'.rpartition('='), 'a'.rpartition('=')
'éab'.index('b'), 'ébab'.find('b', 2), 'aba'.rindex('a'), [3, 4].index(4), {'a': 1}.copy()
'aab'.removeprefix('a'), 'abb'.removesuffix('b'), '\x1c a\n'.strip(), 'xay'.lstrip('yx')
'tool_call x2y'.title(), 'tool_call x2y' | title, '{} {a}'.format(1, a=2), pad_token
""".strip().splitlines()
STATEMENTS = [
    "a\r\n{% if true %}\r\nb{% endif %}",
    "{% set a = 1 %}{%- generation %}{% set a = 2 %}{{ a }}{% endgeneration -%} {{ a }}",
    "{% set comma = joiner() %}{% for a in 'ab' %}{{ comma() }}{{ a }}{% endfor %}",
]


def test_language_matches_jinja2(node: Node, tmp_path: Path) -> None:
    lines = [f"{{{{ [{expression}] }}}}" for expression in EXPRESSIONS] + STATEMENTS
    source = "\n".join(["{{ messages }}{% if values %}", *lines, "{% endif %}"])
    values = [None, True, 3, 1.0, 1e-4, 1e15, 1e16, "<eos>e\u0301\u200b\x7f😀", [], NESTED]
    body = {"messages": [USER], "chat_template_kwargs": {"values": values}}
    with serve_template(node, tmp_path, source) as model:
        assert model.render(body) == reference_prompt(source, body)
