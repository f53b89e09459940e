"""Schemathesis sends valid and invalid requests that it derives from /openapi.json."""

import json
from pathlib import Path

from harness import Node
from harness.client import API_KEY
from programs import run
from scripted_engine import MODEL

CHECKS = "not_a_server_error,content_type_conformance,response_schema_conformance"


def test_responses_match_the_document_and_are_never_5xx(node: Node, tmp_path: Path) -> None:
    document = node.get("/openapi.json")
    # With random model names, no request would get past the 404.
    document["components"]["schemas"]["ModelName"]["enum"] = [MODEL]
    (tmp_path / "openapi.json").write_text(json.dumps(document))
    command = f"schemathesis run openapi.json --url {node.url} --checks {CHECKS}"
    command += " --max-examples 50 --seed 1 --suppress-health-check all"
    print(run(*command.split(), "--header", f"Authorization: Bearer {API_KEY}", cwd=tmp_path))
