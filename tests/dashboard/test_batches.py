"""The view of batch jobs."""

import json
import subprocess

import pytest
from playwright.sync_api import Page, expect
from test_dashboard import check_layout, open_signed_in
from test_faults import start_solo

from harness import Cluster, Node, starling_binary
from harness.client import API_KEY


def run_batch(cluster: Cluster, node: Node, lines: list[object]) -> int:
    path = cluster.dir / "requests.jsonl"
    path.write_text("\n".join(map(json.dumps, lines)))
    command = [starling_binary(), "batch", path, "--url", node.url, "--api-key", API_KEY]
    return subprocess.run(command, capture_output=True, check=False).returncode


@pytest.mark.parametrize("width", [390, 1400])
def test_batches_show_their_progress_and_problems(cluster: Cluster, page: Page, width: int) -> None:
    node = start_solo(cluster)
    page.set_viewport_size({"width": width, "height": 900})
    open_signed_in(page, node, "batches")
    expect(page.locator("#view")).to_contain_text("No batches")

    body = {"model": node.model, "prompt": "hi", "max_tokens": 2}
    line = {"method": "POST", "url": "/v1/completions", "body": body}
    assert run_batch(cluster, node, [line | {"custom_id": name} for name in "abc"]) == 0
    assert run_batch(cluster, node, [line | {"custom_id": "a"}] * 2) == 1

    failed, completed = page.locator("tbody tr").nth(0), page.locator("tbody tr").nth(1)
    expect(failed).to_contain_text("line 2:")
    expect(completed).to_contain_text("completed")
    expect(completed).to_contain_text("3 of 3")
    check_layout(page, "batches")
