"""A synchronous client for a gateway's admin API."""

import json
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from os import PathLike, fspath
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from starling._types import CallError

_Path = str | PathLike[str]
_ERROR_KINDS = {404: "NotFound", 429: "Overloaded", 503: "Unavailable", 504: "DeadlineExceeded"}


@dataclass(frozen=True)
class WeightUpdate:
    """An update's `version`, `stage` and `workers`, as in `starling weights status --json`."""

    version: int
    stage: str
    workers: list[dict[str, Any]]


class Admin:
    """Changes adapters and weights through a gateway, with an API key that has the `admin` scope.

    A failed command raises `CallError`, and a failed connection `OSError`. `timeout` limits each
    request, and each wait without progress, in seconds.
    """

    def __init__(self, url: str, api_key: str, *, timeout: float = 3600) -> None:
        self._url = url.rstrip("/") + "/admin/"
        self._api_key = api_key
        self.timeout = timeout

    def add_adapter(
        self, name: str, source: _Path, *, model: str, tenants: list[str] | None = None
    ) -> Any:
        """Registers a Hugging Face ID, or an absolute directory on the gateway, as `name`.

        With `tenants`, no other tenant sees or uses the adapter.
        """
        private = {"tenants": tenants} if tenants else {}
        return self._post("adapters/add", name=name, source=source, model=model, **private)

    def remove_adapter(self, name: str) -> None:
        """Removes an adapter. Its running requests finish."""
        self._post("adapters/remove", name=name)

    def update_weights(
        self,
        model: str,
        checkpoint: _Path,
        all_at_once: bool = False,
        version: int | None = None,
        on_progress: Callable[[WeightUpdate], None] | None = None,
    ) -> WeightUpdate:
        """Moves the workers to an absolute directory that all can read, and waits for them."""
        fields = {"checkpoint": checkpoint, "all_at_once": all_at_once, "version": version}
        update = self._post("weights/update", model=model, **fields)["update"]
        number = update["target"]["tag"]["version"]
        progress, progressed_at = None, time.monotonic()

        while time.monotonic() - progressed_at < self.timeout:
            status = self._post("weights/status", model=model, id=update["id"])
            # The gateway may not have received the update yet.
            if status["update"] and status["update"]["id"] == update["id"]:
                update = status["update"]

            current = WeightUpdate(number, update["stage"], status["workers"])
            if current != progress:
                progress, progressed_at = current, time.monotonic()
                if on_progress:
                    on_progress(current)

            if status["is_settled"]:
                if current.stage == "failed":
                    raise CallError("Internal", f"the update failed: {update['error']}")
                return current
            time.sleep(0.1)
        raise CallError("DeadlineExceeded", "the update has stalled; abort it")

    def _post(self, command: str, **fields: Any) -> Any:
        body = json.dumps(fields, default=fspath).encode()
        request = Request(self._url + command, body, {"Content-Type": "application/json"})
        request.add_unredirected_header("Authorization", f"Bearer {self._api_key}")
        try:
            with urlopen(request, timeout=self.timeout) as response:
                return json.load(response)
        except HTTPError as error:
            message = str(error)
            with error, suppress(ValueError, LookupError, TypeError):  # A proxy may have answered.
                message = json.load(error)["error"]["message"]
            kind = _ERROR_KINDS.get(error.code, "Invalid" if error.code < 500 else "Internal")
            raise CallError(kind, message) from None
