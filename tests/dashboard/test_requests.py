"""The views of requests, of one request and of usage."""

import re
import uuid

import pytest
from playwright.sync_api import Locator, Page, expect
from test_dashboard import SIMULATED, check_layout, expect_status, open_signed_in, show
from test_faults import start_solo

from harness import Cluster, Node, wait_until
from harness.client import API_KEY

CHAT = "/v1/chat/completions"


def send(node: Node, request_id: str, **fields: object) -> int:
    body = {"model": node.model, "messages": [{"role": "user", "content": "hi"}], "max_tokens": 2}
    connection = node.send(CHAT, body | fields, {"x-request-id": request_id})
    response = connection.getresponse()
    response.read()
    connection.close()
    return response.status


def card(page: Page, title: str) -> Locator:
    return page.locator(".card", has=page.get_by_role("heading", name=title))


def open_request(page: Page, request_id: str) -> None:
    show(page, "Requests")
    page.get_by_label("Request ID").fill(request_id)
    page.keyboard.press("Enter")


@pytest.mark.parametrize("width", [390, 1400])
def test_failed_and_refused_requests_have_a_status_and_reasons(
    cluster: Cluster, page: Page, width: int
) -> None:
    node = start_solo(cluster)
    proxy_id = str(uuid.uuid4())
    assert send(node, "<b>a/b?c</b>", model="absent") == 404
    node.cli("fault", "solo/0", "fail")
    assert send(node, proxy_id) >= 500
    page.set_viewport_size({"width": width, "height": 900})
    open_signed_in(page, node, "requests")
    expect(page.locator("tbody .badge:visible")).to_have_text(["failed", "failed"])
    check_layout(page, "failed-requests")

    open_request(page, proxy_id.upper())
    expect(card(page, "Summary")).to_contain_text(re.compile(r"failed \w+, HTTP 50"))
    expect(card(page, "Attempt 1")).to_contain_text("injected failure")
    check_layout(page, "failed-request")

    open_request(page, "<b>a/b?c</b>")
    expect(card(page, "Summary")).to_contain_text("the model `absent` does not exist")
    expect(card(page, "Summary")).to_contain_text("<b>a/b?c</b>")

    open_request(page, "never-sent")
    expect(page.locator(".empty")).to_contain_text("No request has this ID")


def test_wait_at_the_worker_is_not_shown_as_prefill(cluster: Cluster, page: Page) -> None:
    node = cluster.up(*SIMULATED, "--name", "solo", "--workers", 1, "--max-num-seqs", 1)
    first = node.stream("count", max_tokens=30_000, ignore_eos=True)
    next(first)
    second = node.stream("wait", {"x-request-id": "second"}, max_tokens=2)
    open_signed_in(page, node, "why/second")
    expect(card(page, "Summary")).to_contain_text("running")
    expect(page.locator(".waterfall")).not_to_contain_text("Prefill")

    first.close()
    second.finish()
    wait = page.locator(".waterfall li", has_text="Waiting for a batch slot")
    expect(wait).to_contain_text("at worker solo/0")
    check_layout(page, "queued-request")

    stopped = wait_until(
        lambda: [
            it for it in node.get("/ui/data/requests")["requests"] if it["status"] == "stopped"
        ],
        "the first request to be stopped",
    )
    open_request(page, stopped[0]["request"].upper())
    expect(card(page, "Summary")).to_contain_text("stopped, because the client left")


def test_list_shows_that_it_is_paused_under_the_pointer(cluster: Cluster, page: Page) -> None:
    node = start_solo(cluster)
    send(node, "one")
    open_signed_in(page, node, "requests")

    page.locator("tbody a").first.hover()
    expect_status(page, "Paused")
    send(node, "two")
    page.locator("h1", has_text="Requests").hover()
    expect_status(page, "Live")
    expect(page.locator("tbody tr")).to_have_count(2)


@pytest.mark.parametrize("width", [390, 1400])
def test_usage_shows_names_as_text_and_only_the_viewers_tenant(
    cluster: Cluster, page: Page, width: int
) -> None:
    keys = cluster.dir / "named-keys"
    keys.touch(0o600)
    keys.write_text(
        f"{API_KEY} name=<img/src=x> tenant=<i>mine</i> scopes=view\nkey-of-another tenant=theirs\n"
    )
    node = cluster.up(*SIMULATED, "--api-keys-file", keys)
    prompt_tokens = node.chat("hi", max_tokens=3, ignore_eos=True).usage["prompt_tokens"]
    other = {"authorization": "Bearer key-of-another"}
    node.chat("private " * 500, other, max_tokens=1, prompt_cache_key="user@example.com")
    page.set_viewport_size({"width": width, "height": 900})
    open_signed_in(page, node, "usage")

    page.get_by_label("Grouping").select_option("tenant,key")
    cells = ["<i>mine</i>", "<img/src=x>", "1", "0", str(prompt_tokens), "0", "3"]
    expect(page.locator("tbody td")).to_have_text(cells)
    check_layout(page, "usage")

    page.get_by_role("link", name="<i>mine</i>").click()
    expect(page.get_by_label("Tenant")).to_have_value("<i>mine</i>")
    page.get_by_label("Tenant").select_option("")
    expect(page.locator("tbody tr")).to_have_count(1)
    expect(page.locator("#view")).not_to_contain_text(re.compile("theirs|example.com"))
