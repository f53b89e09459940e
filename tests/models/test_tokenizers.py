"""Compares converted tokenizers with the `tiktoken` and `sentencepiece` packages."""

import base64
import json
import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import sentencepiece
import tiktoken
from local_node import ROOT, Node

from recording_model import package_path, serve

DATA = package_path("mistral-common", "mistral_common/data")
FRAGMENTS = [
    *"the Lighthouse keeperName HTTPServer I'LL it's 1234567 3.14 ==== ); /* naïve ﬁ ①".split(),
    *"e\u0301 灯台守 とうだい 등대 маяк منارة प्रकाश 🧑‍🚀 \u00a0".split(" "),
    *[" ", " ", " ", "  ", " " * 21, "\n", "\n\n", "\r\n", "\t"],
]
TEXTS = ["".join(random.Random(seed).choices(FRAGMENTS, k=40)) for seed in range(10)]
# A prefix of the ranks is a valid vocabulary that loads faster.
NUM_RANKS = 20_000


def assert_equivalent(
    node: Node, directory: Path, encode: Callable[[str], list[int]], bos: list[int]
) -> None:
    with serve(node, directory) as model:
        for text in TEXTS:
            assert model.encode(text) == bos + encode(text), text
        text = "a" + "".join(FRAGMENTS)
        # A completion keeps the space that SentencePiece puts before the first word.
        assert model.decode(encode(text)).removeprefix(" ") == text


@pytest.fixture(scope="module")
def tekken() -> dict[str, Any]:
    file = json.loads((DATA / "tekken_240911.json").read_text())
    file["config"]["default_vocab_size"] = NUM_RANKS + 1000
    del file["vocab"][NUM_RANKS + 500 :]
    return file


def test_tekken_matches_tiktoken(node: Node, tmp_path: Path, tekken: dict[str, Any]) -> None:
    (tmp_path / "tekken.json").write_text(json.dumps(tekken))
    ranks = {
        base64.b64decode(entry["token_bytes"]): entry["rank"] + 1000
        for entry in tekken["vocab"][:NUM_RANKS]
    }
    pattern = tekken["config"]["pattern"]
    reference = tiktoken.Encoding("", pat_str=pattern, mergeable_ranks=ranks, special_tokens={})
    assert_equivalent(node, tmp_path, reference.encode, bos=[1])


def test_bpe_matches_sentencepiece(node: Node, tmp_path: Path) -> None:
    path = shutil.copy(DATA / "tokenizer.model.v1", tmp_path / "tokenizer.model")
    reference = sentencepiece.SentencePieceProcessor(str(path))
    assert_equivalent(node, tmp_path, reference.encode, bos=[1])


def test_normalizing_unigram_matches_sentencepiece(node: Node, tmp_path: Path) -> None:
    sentencepiece.SentencePieceTrainer.train(
        input=ROOT / "LICENSE",
        model_prefix=tmp_path / "tokenizer",
        vocab_size=600,
        byte_fallback=True,
        num_threads=1,
    )
    reference = sentencepiece.SentencePieceProcessor(str(tmp_path / "tokenizer.model"))
    with serve(node, tmp_path) as model:
        for text in TEXTS:
            assert model.encode(text) == reference.encode(text, add_bos=True), text
