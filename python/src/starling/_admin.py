"""A synchronous client for a gateway's admin API."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from os import PathLike, fspath
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from starling._types import CallError

_Path = str | PathLike[str]
_ERROR_KINDS = {404: "NotFound", 429: "Overloaded", 503: "Unavailable", 504: "DeadlineExceeded"}


class WeightUpdate:
    """An update's `version`, `stage` and `workers`, as in `starling weights status --json`."""

    def __init__(self, admin: "Admin", model: str, status: Any) -> None:
        self._admin = admin
        self._key = {"model": model, "id": status["update"]["id"]}
        self.version: int = status["update"]["target"]["tag"]["version"]
        self.stage: str = status["update"]["stage"]
        self.workers: list[dict[str, Any]] = status["workers"]

    def call(self, route: str, body: Any = None, *, bodies: dict[str, Any] | None = None) -> Any:
        """Posts `body` to all paused engines, or `bodies` by node. Returns responses by node."""
        return self._post("call", route=route, body=body, bodies=bodies or {})

    def commit(self, checkpoint: _Path | None = None) -> "WeightUpdate":
        """Serves the tensors that were sent. Workers that start later load `checkpoint`."""
        self.stage = self._post("commit", checkpoint=checkpoint)["update"]["stage"]
        return self._wait()

    def _post(self, verb: str, **fields: Any) -> Any:
        return self._admin._post(f"weights/{verb}", **self._key, **fields)

    def _wait(self, on_progress: Callable[["WeightUpdate"], None] | None = None) -> "WeightUpdate":
        previous, progressed_at = None, time.monotonic()
        while time.monotonic() - progressed_at < self._admin.timeout:
            status = self._post("status")
            update = status["update"]
            if status != previous and update and update["id"] == self._key["id"]:
                previous, progressed_at = status, time.monotonic()
                self.stage, self.workers = update["stage"], status["workers"]
                if on_progress:
                    on_progress(self)

            if status["is_settled"]:
                if self.stage == "failed":
                    raise CallError("Internal", f"the update failed: {update['error']}")
                return self
            time.sleep(0.1)
        raise CallError("DeadlineExceeded", "the update has stalled; abort it")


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
        status = self._post("weights/update", model=model, **fields)
        return WeightUpdate(self, model, status)._wait(on_progress)

    @contextmanager
    def pause(self, model: str, **options: int) -> Iterator[WeightUpdate]:
        """Pauses the workers for a trainer. Leaving the block without a commit rolls them back."""
        update = WeightUpdate(self, model, self._post("weights/pause", model=model, **options))
        try:
            yield update
        finally:
            if update.stage == "paused":
                # Keeps the trainer's own exception. A pause also ends at its timeout.
                with suppress(CallError, OSError):
                    update._post("abort")
                    update._wait()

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
