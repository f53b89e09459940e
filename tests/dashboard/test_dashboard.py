"""Drives the dashboard in Chromium against clusters of simulated workers."""

import contextlib
import os
import random
import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from harness import Cluster, Node, wait_until
from harness.client import API_KEY

SIMULATED = ("--engine", "simulated")
VIEWS = ["Overview", "Map", "Workers", "Requests", "Batches", "Usage", "Actors", "Chat"]
NONZERO = re.compile("[1-9]")

# Lists the elements that extend past the viewport or scroll horizontally.
FIND_OVERFLOW = """() => [...document.querySelectorAll("body *")]
  .filter((element) => !element.closest(".plot, svg"))
  .filter((element) =>
    element.getBoundingClientRect().right > document.documentElement.clientWidth + 0.5 ||
    (element.matches(".card, .table, .log") && element.scrollWidth > element.clientWidth))
  .map((element) => `${element.tagName}.${element.className}`)"""


def start_frontend(cluster: Cluster) -> Node:
    return cluster.up("--name", "front", "--role", "gateway,router")


def join_workers(cluster: Cluster, seed: Node, name: str, role: str, count: int) -> Node:
    flags = ("--name", name, "--role", "worker", "--worker-role", role, "--workers", count)
    return cluster.join(seed, *SIMULATED, *flags, "--label", "zone=<b>north</b>")


@contextlib.contextmanager
def load(gateway: Node, clients: int = 4) -> Iterator[None]:
    """Streams a mix of prompts with a shared prefix and prompts that suit remote prefill."""
    wait_until(lambda: gateway.get("/v1/models")["data"], "a model")
    stop = threading.Event()

    def run_client(seed: int) -> None:
        rng = random.Random(seed)
        while not stop.wait(0.2):
            prompt = rng.choice(["shared prefix " * 40, ""]) + rng.randbytes(600).hex()
            gateway.complete(prompt, stream=True, max_tokens=64, ignore_eos=True)

    with ThreadPoolExecutor(clients) as pool:
        results = pool.map(run_client, range(clients))
        try:
            yield
        finally:
            stop.set()
        list(results)


def find_remote_prefill(node: Node) -> str | None:
    for row in node.get("/ui/data/requests")["requests"]:
        if row["kv_transfer"] and row["kv_transfer"]["remote_prefill"]:
            return row["request"]
    return None


def open_signed_in(page: Page, node: Node, view: str = "overview") -> None:
    page.add_init_script(f"sessionStorage.setItem('starling-key', '{API_KEY}')")
    page.goto(f"{node.url}/ui#{view}")
    expect_status(page, "Live")


def expect_status(page: Page, status: str) -> None:
    expect(page.get_by_role("status")).to_have_text(status)


def show(page: Page, view: str) -> None:
    link = page.get_by_role("navigation").get_by_role("link", name=view)
    link.click()
    expect(link).to_have_attribute("aria-current", "page")
    expect(page.locator("#view h1")).to_be_visible()


def check_layout(page: Page, name: str) -> None:
    if directory := os.environ.get("STARLING_TEST_SCREENSHOTS"):
        width = page.evaluate("innerWidth")
        page.screenshot(path=Path(directory) / f"{name}-{width}.png", full_page=True)
    assert page.evaluate(FIND_OVERFLOW) == [], name


def check_every_view(page: Page, scenario: str) -> None:
    for view in VIEWS:
        show(page, view)
        check_layout(page, f"{scenario}-{view.lower()}")


def chart_value(page: Page, title: str) -> Locator:
    return page.locator(".chart", has_text=title).locator(".legend strong").first


@pytest.mark.parametrize(("width", "scheme"), [(390, "dark"), (1400, "light")])
def test_views_follow_load_and_a_worker_failure(
    cluster: Cluster, page: Page, width: int, scheme: str
) -> None:
    front = start_frontend(cluster)
    join_workers(cluster, front, "prefill", "prefill", 2)
    join_workers(cluster, front, "llama-70b-decode-7d9f8b6c5d-x2x4q", "decode", 2)
    victim = join_workers(cluster, front, "victim", "decode", 2)
    page.set_viewport_size({"width": width, "height": 900})
    page.emulate_media(color_scheme=scheme)
    open_signed_in(page, front, "map")
    expect(page.locator(".cell.good")).to_have_count(6)
    with load(front):
        expect(page.locator(".edge.remote-prefill").first).to_be_attached()
        request = wait_until(lambda: find_remote_prefill(front), "a remote prefill")
        show(page, "Requests")
        page.get_by_label("Request ID").fill(request)
        page.keyboard.press("Enter")
        expect(page.locator(".waterfall")).to_contain_text("Prefill and KV transfer")
        check_layout(page, "load-timeline")

        show(page, "Overview")
        for title in ["first token", "Inter-token", "Throughput", "hit rate", "Queue depth"]:
            expect(chart_value(page, title)).to_have_text(NONZERO)
        cache = page.locator(".card", has_text=re.compile(r"[1-9]\d*% duplicates in memory"))
        expect(cache.locator("tr", has_text="Device").locator(".meter").nth(1)).to_have_text(
            NONZERO
        )
        check_every_view(page, "load")

        show(page, "Map")
        victim.kill()
        expect(page.locator("#notices")).to_contain_text("victim")
        check_layout(page, "failing-map")
        expect(page.locator("[data-worker]")).to_have_count(4)
        expect(page.locator("#notices")).to_contain_text("worker victim/0 lost")
        check_every_view(page, "failed")
        expect_status(page, "Live")


def test_slow_and_failing_workers_stand_out(cluster: Cluster, page: Page) -> None:
    front = start_frontend(cluster)
    flags = ("--name", "gpu", "--role", "worker", "--workers", 8, "--enable-debug-commands")
    cluster.join(front, *SIMULATED, *flags)
    open_signed_in(page, front, "map")
    expect(page.locator(".cell.good")).to_have_count(8)
    front.cli("fault", "gpu/2", "slow=10")
    front.cli("fault", "gpu/5", "fail")

    with load(front, clients=12):
        show(page, "Workers")
        rows = page.locator("table").first.locator("tbody tr")
        expect(rows.filter(has=page.locator("strong.warning"))).to_have_text([re.compile("gpu/2")])
        expect(rows.filter(has=page.locator("strong.bad"))).to_have_text([re.compile("gpu/5")])
        expect(rows.nth(5)).to_contain_text(re.compile("ejected|recovering"))
        check_every_view(page, "sick")

        show(page, "Requests")
        page.get_by_label("Status").select_option("failed")
        expect(page.locator(".empty")).to_contain_text("Nothing matches")

        # The failing worker cost no request, and shows in the attempts of those that it had.
        rows = front.cli_json("requests", "--last", "1000")["requests"]
        failed_over = next(row for row in rows if (row["outcome"] or {}).get("resumed"))
        page.goto(f"{front.url}/ui#why/{failed_over['request']}")
        attempt = page.locator(".card", has=page.get_by_role("heading", name="Attempt 1 of"))
        expect(attempt).to_contain_text(re.compile("gpu/5.*failed"))


def test_timeline_shows_both_workers_of_a_failover(cluster: Cluster, page: Page) -> None:
    front = start_frontend(cluster)
    nodes = {f"{name}/0": join_workers(cluster, front, name, "both", 1) for name in "ab"}
    open_signed_in(page, front, "map")
    expect(page.locator(".cell.good")).to_have_count(2)
    stream = front.stream("count", max_tokens=1000, ignore_eos=True)
    for _ in range(50):
        next(stream)
    [row] = front.get("/ui/data/requests")["requests"]
    failed = row["worker"]
    nodes.pop(failed).kill()
    stream.finish()
    [survivor] = nodes
    page.goto(f"{front.url}/ui#why/{row['request']}")
    phases = page.locator(".waterfall li", has_text="Decode").locator("small")
    expect(phases).to_have_text([failed, survivor])
    expect(page.locator(".stats")).to_contain_text("1 failover")
    check_layout(page, "failover-timeline")


def test_200_workers_can_be_mapped_filtered_and_sorted(cluster: Cluster, page: Page) -> None:
    front = start_frontend(cluster)
    for index, role in enumerate(["prefill", "decode", "decode", "decode"]):
        join_workers(cluster, front, f"{role}-{index}", role, 50)
    open_signed_in(page, front, "map")
    expect(page.locator(".cell.good")).to_have_count(200)
    with load(front):
        expect(page.locator(".edge").first).to_be_attached()
        for width in [390, 1400]:
            page.set_viewport_size({"width": width, "height": 900})
            check_every_view(page, "large")

    show(page, "Workers")
    rows = page.locator("table").first.locator("tbody tr")
    page.get_by_role("searchbox").fill("decode-2/")
    expect(rows).to_have_count(50)
    page.get_by_role("button", name="Worker").click()
    expect(rows.first).to_contain_text("decode-2/49")


def test_node_without_a_gateway_charts_the_whole_cluster(cluster: Cluster, page: Page) -> None:
    front = cluster.up(*SIMULATED)
    router = cluster.join(front, "--role", "router")
    with load(front, clients=1):
        open_signed_in(page, router)
        for title in ["first token", "Throughput"]:
            expect(chart_value(page, title)).to_have_text(NONZERO)


def test_chat_shows_the_worker_and_cached_tokens(cluster: Cluster, page: Page) -> None:
    node = cluster.up(*SIMULATED, "--name", "solo", "--workers", "1")
    open_signed_in(page, node, "chat")
    page.get_by_label("Maximum output tokens").fill("24")
    replies = page.locator(".assistant")
    for turn, cached in enumerate(["0", r"[1-9]\d*"]):
        page.get_by_label("Message").fill("<b>Why</b> is the sky blue? " * 4)
        page.keyboard.press("Enter")
        expect(replies.nth(turn)).to_contain_text("worker solo/0")
        expect(
            replies.nth(turn).get_by_text(re.compile(rf"^{cached} of \d+ prompt"))
        ).to_be_visible()
        expect(page.get_by_role("button", name="Send")).to_be_visible()
    expect(page.locator(".user").first).to_contain_text("<b>Why</b>")
    for width in [390, 1400]:
        page.set_viewport_size({"width": width, "height": 900})
        check_layout(page, "conversation")
    replies.last.get_by_role("link", name="Timeline").click()
    expect(page.locator(".waterfall")).to_contain_text("Decode")


def test_keyboard_reaches_charts_and_workers(cluster: Cluster, page: Page) -> None:
    node = cluster.up(*SIMULATED, "--name", "solo")
    open_signed_in(page, node)

    def tab_to(selector: str) -> None:
        for _ in range(20):
            page.keyboard.press("Tab")
            if page.locator(f"{selector}:focus").count():
                return
        pytest.fail(f"{selector} is not a tab stop")

    tab_to(".plot")
    page.keyboard.press("ArrowLeft")
    expect(page.locator(".chart header").first).to_contain_text(re.compile(r"\d\d:\d\d:\d\d"))

    show(page, "Map")
    tab_to(".cell")
    page.keyboard.press("ArrowRight")
    expect(page.get_by_role("heading", name="solo/1")).to_be_visible()
    # The second response shows that the first has been rendered.
    for _ in range(2):
        page.wait_for_event("response", lambda response: response.url.endswith("/data/nodes"))
    expect(page.locator("[data-worker='solo/1']")).to_be_focused()


def test_empty_cluster_explains_each_view(cluster: Cluster, page: Page) -> None:
    open_signed_in(page, start_frontend(cluster))
    for view, text in {
        "Overview": "No traffic",
        "Map": "No workers",
        "Workers": "No workers",
        "Requests": "No requests yet",
        "Chat": "No model is being served",
    }.items():
        show(page, view)
        expect(page.get_by_text(text).first).to_be_visible()
        check_layout(page, f"empty-{view.lower()}")


@pytest.mark.network_errors
def test_frozen_and_stopped_nodes_are_reported_until_they_recover(
    cluster: Cluster, page: Page
) -> None:
    node = cluster.up(*SIMULATED, "--name", "solo")
    open_signed_in(page, node, "workers")
    node.freeze()
    expect_status(page, "Stale")
    node.resume()
    expect_status(page, "Live")
    node.kill()
    expect_status(page, "Disconnected")
    expect(page.locator("#notices")).to_contain_text("Showing data from")
    expect(page.get_by_text("solo/0")).to_be_visible()
    check_layout(page, "disconnected")
    node.restart()
    expect_status(page, "Live")


@pytest.mark.network_errors
def test_sign_in_needs_a_valid_key_and_survives_a_reload(cluster: Cluster, page: Page) -> None:
    node = cluster.up(*SIMULATED, "--name", "solo")
    page.goto(f"{node.url}/ui#workers")
    expect_status(page, "Signed out")
    page.get_by_label("API key").fill("wrong-key")
    page.keyboard.press("Enter")
    expect(page.get_by_role("alert")).to_contain_text("API key")
    check_layout(page, "login")
    page.get_by_label("API key").fill(API_KEY)
    page.keyboard.press("Enter")
    expect_status(page, "Live")
    page.reload()
    expect(page.get_by_text("solo/0")).to_be_visible()
    page.get_by_role("button", name="Sign out").click()
    expect_status(page, "Signed out")
    assert "solo" not in page.content()


@pytest.mark.network_errors
def test_chat_does_not_outlive_a_revoked_key(cluster: Cluster, page: Page) -> None:
    node = cluster.up(*SIMULATED)
    open_signed_in(page, node, "chat")
    page.get_by_label("System prompt").fill("private instructions")
    page.get_by_label("Message", exact=True).fill("private question")
    page.get_by_role("button", name="Send").click()
    expect(page.get_by_role("log")).to_contain_text("output token")

    (cluster.dir / "api.keys").write_text("another-key tenant=other scopes=view\n")
    expect_status(page, "Signed out")
    page.get_by_label("API key").fill("another-key")
    page.keyboard.press("Enter")
    expect(page.get_by_role("log")).to_contain_text("Send a message")
    expect(page.get_by_label("System prompt")).to_be_empty()
    assert "private" not in page.content()


def test_actors_view_counts_the_requests_of_each_kind(page: Page, cluster: Cluster) -> None:
    node = cluster.up(*SIMULATED)
    open_signed_in(page, node, "actors")
    cells = page.get_by_role("row").filter(has_text="starling.response").get_by_role("cell")
    expect(cells.nth(1)).to_have_text("1")

    (model,) = wait_until(lambda: node.get("/v1/models")["data"], "a model")
    node.post("/v1/responses", {"model": model["id"], "input": "Hi", "max_output_tokens": 16})
    expect(cells.nth(3)).to_have_text(NONZERO)
    expect(cells.nth(7)).to_contain_text("s")
