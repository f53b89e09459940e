"""The dashboard of a node in front of a real vLLM server, whose flags know nothing of Starling."""

import pytest
from playwright.sync_api import Page, expect
from test_dashboard import check_every_view, open_signed_in, show
from test_faults import send
from test_requests import card

from harness import Cluster
from test_listed_servers import UnmodifiedVllm


@pytest.mark.vllm
def test_chat_is_explained_and_counted_and_a_dead_server_shows(
    cluster: Cluster, page: Page
) -> None:
    engine = cluster.start(UnmodifiedVllm)
    node = cluster.up("--engine-url", engine.url)
    open_signed_in(page, node, "chat")
    send(page, "Say hello.")

    expect(page.get_by_role("button", name="Send")).to_be_enabled()
    show(page, "Requests")
    expect(page.locator("tbody .badge:visible")).to_have_text(["completed"])
    page.locator("tbody a").first.click()
    expect(card(page, "Summary")).to_contain_text("completed")

    [usage] = node.cli_json("usage")["usage"]
    assert usage["output_tokens"]["count"] == engine.metric(engine.generated_metric)
    for width in (390, 1400):
        page.set_viewport_size({"width": width, "height": 900})
        check_every_view(page, "vllm")

    engine.kill()
    expect(page.locator("#health")).to_have_text("unavailable")
