"""What the dashboard shows when the cluster, the connection or a chat goes wrong."""

import re

import pytest
from playwright.sync_api import Locator, Page, expect
from test_dashboard import (
    NONZERO,
    SIMULATED,
    chart_value,
    check_every_view,
    check_layout,
    expect_status,
    join_workers,
    open_signed_in,
    show,
    start_frontend,
)

from harness import Cluster, Node, wait_until

CHAT_PATH = "/v1/chat/completions"

# Keeps the time labels of each canvas's latest drawing.
RECORD_TIME_LABELS = """
const { fillText, clearRect } = CanvasRenderingContext2D.prototype;
CanvasRenderingContext2D.prototype.clearRect = function (...rest) {
  this.canvas.timeLabels = [];
  clearRect.apply(this, rest);
};
CanvasRenderingContext2D.prototype.fillText = function (text, ...rest) {
  if (String(text).includes(":")) this.canvas.timeLabels.push(text);
  fillText.call(this, text, ...rest);
};"""


def start_solo(cluster: Cluster) -> Node:
    return cluster.up(*SIMULATED, "--name", "solo", "--workers", 1, "--enable-debug-commands")


def message_box(page: Page) -> Locator:
    return page.get_by_label("Message", exact=True)


def send(page: Page, text: str) -> list[str]:
    """Sends a chat message, and returns the user's messages in the request."""
    message_box(page).fill(text)
    with page.expect_request(f"**{CHAT_PATH}") as sent:
        page.get_by_role("button", name="Send").click()
    return [it["content"] for it in sent.value.post_data_json["messages"] if it["role"] == "user"]


@pytest.mark.parametrize("width", [390, 1280])
def test_dead_and_draining_workers_are_named_first_and_after_a_reload(
    cluster: Cluster, page: Page, width: int
) -> None:
    front = start_frontend(cluster)
    nodes = [join_workers(cluster, front, f"w{index}", "both", 1) for index in range(1, 5)]
    page.set_viewport_size({"width": width, "height": 800})
    open_signed_in(page, front)
    expect(page.locator(".stats")).to_contain_text("4 aggregated")
    nodes[3].terminate()
    expect(page.locator(".stats")).to_contain_text("3 aggregated")
    expect(page.locator("#health")).to_have_text("healthy")

    nodes[0].kill()
    front.cli("workers", "drain", "w2/0")
    rows = page.locator(".problems tbody tr")
    expected = [re.compile("worker w1/0.*lost$"), re.compile("worker w2/0.*draining$")]
    expect(rows).to_have_text(expected)
    page.reload()
    expect(rows).to_have_text(expected)
    expect(rows.last).to_be_in_viewport(ratio=1)
    expect(page.locator("#health")).to_have_text("degraded")
    expect(page.locator(".stats")).to_contain_text("1 routable, 1 lost")
    check_every_view(page, "degraded")
    expect(page.locator("#notices")).to_contain_text("degraded: worker w1/0 lost, worker w2/0")

    front.cli("workers", "drain", "w3/0")
    expect(page.locator("#health")).to_have_text("unavailable")
    show(page, "Overview")
    check_layout(page, "unavailable")

    join_workers(cluster, front, "replacement", "both", 1)
    for worker in ["w2/0", "w3/0"]:
        front.cli("workers", "drain", worker, "--undo")
    expect(page.locator("#health")).to_have_text("healthy")
    expect(rows).to_have_count(0)


def test_model_has_a_token_rate_while_its_stream_runs(cluster: Cluster, page: Page) -> None:
    node = start_solo(cluster)
    node.cli("fault", "solo/0", "slow=20")
    open_signed_in(page, node)
    page.get_by_label("Model").select_option("simulated")
    stream = node.stream("count", max_tokens=3000, ignore_eos=True)

    expect(chart_value(page, "Throughput")).to_have_text(NONZERO)
    assert node.metric("starling_gateway_model_requests_total") == 0
    stream.close()


def test_unreported_cache_hits_are_unknown(cluster: Cluster, page: Page) -> None:
    node = start_solo(cluster)
    status = node.get("/ui/data/status")
    status["models"][0]["capabilities"] = [{"name": "cached-tokens", "is_on": False, "reason": "x"}]
    page.route("**/data/status", lambda route: route.fulfill(json=status))
    caches = node.get("/ui/data/kv")
    caches["caches"][0].update(lookups=100, hits=None)
    page.route("**/data/kv", lambda route: route.fulfill(json=caches))

    open_signed_in(page, node, "chat")
    send(page, "hello")
    expect(page.get_by_role("log")).to_contain_text("unknown share of")
    show(page, "Workers")
    expect(page.get_by_role("cell", name="unknown")).to_be_visible()
    show(page, "Overview")
    expect(chart_value(page, "Throughput")).to_have_text(NONZERO)
    expect(page.locator(".chart", has_text="hit rate").get_by_text("Unknown")).to_be_visible()
    check_layout(page, "unknown-hits")


def test_double_click_sends_once_and_the_history_equals_the_screen(
    cluster: Cluster, page: Page
) -> None:
    open_signed_in(page, start_solo(cluster), "chat")
    page.get_by_label("Maximum output tokens").fill("8")
    held = []
    page.route(f"**{CHAT_PATH}", lambda route: held.append(route), times=1)
    message_box(page).fill("first")
    page.get_by_role("button", name="Send").dblclick()
    expect(page.get_by_role("button", name="Stop")).to_be_visible()
    wait_until(lambda: page.title() and held, "the request")[0].continue_()
    expect(page.get_by_role("log")).to_contain_text("output token")

    assert send(page, "second") == ["first", "second"]
    expect(page.locator(".user")).to_have_text(["first", "second"])


@pytest.mark.network_errors
def test_message_without_a_reply_returns_to_the_box(cluster: Cluster, page: Page) -> None:
    node = cluster.up(*SIMULATED, "--max-model-len", 512)
    open_signed_in(page, node, "chat")
    too_long = "word " * 1000
    send(page, too_long)
    expect(page.locator(".unsent")).to_contain_text("Request failed")
    expect(message_box(page)).to_have_value(too_long)
    for width in [390, 1400]:
        page.set_viewport_size({"width": width, "height": 900})
        check_layout(page, "refused-message")

    page.route(f"**{CHAT_PATH}", lambda _: None, times=1)
    send(page, "stopped")
    page.get_by_role("button", name="Stop").click()
    expect(message_box(page)).to_have_value("stopped")

    assert send(page, "short") == ["short"]
    expect(page.locator(".user")).to_have_text(["short"])
    expect(page.locator(".unsent")).to_be_hidden()


def test_stop_works_while_a_setting_is_invalid(cluster: Cluster, page: Page) -> None:
    open_signed_in(page, start_solo(cluster), "chat")
    page.route(f"**{CHAT_PATH}", lambda _: None)
    send(page, "hello")
    page.get_by_label("Maximum output tokens").fill("")
    page.get_by_role("button", name="Stop").click()
    expect(page.locator(".chat")).to_contain_text("Stopped.")


@pytest.mark.network_errors
def test_views_keep_their_data_while_disconnected(cluster: Cluster, page: Page) -> None:
    node = start_solo(cluster)
    open_signed_in(page, node)
    node.kill()
    expect_status(page, "Disconnected")
    expect(page.locator("#health")).to_be_empty()

    page.get_by_role("link", name="Actors").click()
    expect(page.locator("#notices")).not_to_contain_text("Showing data")
    placeholder = page.evaluate("getComputedStyle(view, '::before').content")
    assert "once the node responds" in placeholder
    check_layout(page, "disconnected-unvisited")

    show(page, "Overview")
    expect(page.locator(".stats")).to_contain_text("simulated")
    expect(page.locator("#notices")).to_contain_text("Showing data from")


@pytest.mark.network_errors
def test_restarted_gateway_does_not_blame_its_workers(cluster: Cluster, page: Page) -> None:
    front = start_frontend(cluster)
    worker = join_workers(cluster, front, "w1", "both", 1)
    open_signed_in(page, front)
    expect(page.locator("#health")).to_have_text("healthy")

    # The frozen worker cannot find the gateway, which holds the page in that state.
    worker.freeze()
    front.restart()
    expect(page.locator(".problems")).to_contain_text("has just started")
    expect(page.locator("main")).not_to_contain_text(re.compile("starling join|left|lost"))
    worker.resume()
    expect(page.locator("#health")).to_have_text("healthy")


@pytest.mark.parametrize("width", [390, 1280])
def test_charts_have_several_time_labels(cluster: Cluster, page: Page, width: int) -> None:
    end = 1_800_000_100
    samples = [{"time": time, "nodes": 1, "values": {}} for time in range(end - 600, end + 1, 2)]
    traffic = {"now": end, "interval_secs": 2, "samples": samples, "workers": {}, "missing": []}
    page.route("**/data/traffic/*", lambda route: route.fulfill(json=traffic))
    page.add_init_script(RECORD_TIME_LABELS)
    page.set_viewport_size({"width": width, "height": 800})
    open_signed_in(page, start_solo(cluster))

    for span in ["5 min", "1 min", "10 min"]:
        page.get_by_text(span, exact=True).click()
        page.evaluate("new Promise(requestAnimationFrame)")
        labels = page.locator("canvas").first.evaluate("canvas => canvas.timeLabels")
        assert len(set(labels)) >= 2, (span, labels)


@pytest.mark.network_errors
def test_node_without_the_key_file_offers_no_sign_in(cluster: Cluster, page: Page) -> None:
    front = start_frontend(cluster)
    worker = cluster.join(front, *SIMULATED, env={"STARLING_API_KEYS_FILE": ""})
    page.goto(f"{worker.url}/ui")
    expect(page.locator("#notices")).to_contain_text("Open the dashboard on a gateway")
    expect(page.get_by_label("API key")).to_be_hidden()
    check_layout(page, "no-key-file")
