"""The admin client, against a gateway with scripted responses."""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from starling import Admin, CallError


def status(stage: str) -> dict[str, Any]:
    error = "a: broken" if stage == "failed" else None
    update = {"id": 7, "stage": stage, "error": error, "target": {"tag": {"version": 3}}}
    return {"update": update, "is_settled": stage in ("failed", "complete"), "workers": []}


@contextmanager
def gateway(*script: dict[str, Any]) -> Iterator[tuple[Admin, list[tuple[str, Any]]]]:
    requests: list[tuple[str, Any]] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.headers["Authorization"] == "Bearer key"
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            requests.append((self.path.removeprefix("/admin/weights/"), body))
            response = script[len(requests) - 1]
            self.send_response(404 if "error" in response else 200)
            self.end_headers()
            self.wfile.write(json.dumps(response).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield Admin(f"http://127.0.0.1:{server.server_port}", "key", timeout=30), requests
        finally:
            server.shutdown()


def test_update_polls_by_id_and_reports_each_change() -> None:
    stages: list[str] = []
    with gateway(*[status("loading")] * 3, status("complete")) as (admin, requests):
        result = admin.update_weights("m", Path("/c"), on_progress=lambda u: stages.append(u.stage))

    assert (result.version, stages) == (3, ["loading", "complete"])
    assert requests[-1] == ("status", {"model": "m", "id": 7})


@pytest.mark.parametrize(
    ("ending", "message"),
    [(status("failed"), "a: broken"), ({"error": {"message": "replaced"}}, "NotFound: replaced")],
)
def test_failed_or_replaced_update_raises(ending: dict[str, Any], message: str) -> None:
    with gateway(status("loading"), ending) as (admin, _), pytest.raises(CallError, match=message):
        admin.update_weights("m", "/c")
