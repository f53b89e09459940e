"""lm-evaluation-harness with the documented command and a local task."""

import json
from pathlib import Path

import pytest

from harness import Node
from programs import DOCUMENTED_URL, examples, run
from scripted_engine import logprob

CHOICES = ["red", "blue", "grün"]
TASK = {
    "task": "colors",
    "dataset_path": "json",
    "dataset_kwargs": {"data_files": {"test": "colors.jsonl"}},
    "test_split": "test",
    "output_type": "multiple_choice",
    "doc_to_text": "question",
    "doc_to_choice": CHOICES,
    "doc_to_target": "label",
}


def test_log_likelihoods_equal_the_engine_scores(
    node: Node, model_path: Path, tmp_path: Path
) -> None:
    (tmp_path / "colors.jsonl").write_text(json.dumps({"question": "The sky is", "label": 1}))
    (tmp_path / "colors.yaml").write_text(json.dumps(TASK))
    command = examples("sh")["lm-eval"].strip().replace(DOCUMENTED_URL, node.url)
    env = {
        "TASKS": "colors.yaml",
        "TOKENIZER": str(model_path),
        "HF_HOME": str(tmp_path),
        "HF_HUB_OFFLINE": "1",
    }
    run("sh", "-c", f"{command} --log_samples --output_path results", cwd=tmp_path, **env)
    (samples,) = tmp_path.glob("results/*/samples_*.jsonl")
    scores = [float(score) for score, _ in json.loads(samples.read_text())["filtered_resps"]]
    assert scores == pytest.approx([sum(map(logprob, f" {text}".encode())) for text in CHOICES])
