"""Runs the `starling` binary and Python workers as child processes."""

import asyncio
import json
import os
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import starling

ROOT = Path(__file__).parents[3]
BINARY = Path(os.environ.get("STARLING_TEST_BINARY", ROOT / "target/debug/starling")).resolve()
TIMEOUT = 60

_HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


class Node:
    """A gateway and router with its default paths under `home`. `cleanup` kills its processes."""

    def __init__(self, home: Path, cleanup: ExitStack) -> None:
        self.home = home
        self.data_dir = home / "starling"
        self.socket = self.data_dir / "python.sock"
        self._cleanup = cleanup
        self._env = {k: v for k, v in os.environ.items() if not k.startswith("STARLING_")}
        self._env["XDG_DATA_HOME"] = str(home)
        self._env["STARLING_DRAIN_DELAY_SECS"] = "0"

    def start(self, *flags: str, role: str = "gateway,router") -> None:
        ports = ["--bind=127.0.0.1:0", "--http=127.0.0.1:0"]
        self.process = self.spawn(BINARY, "up", "--name=a", "--role", role, *ports, *flags)
        file = self.data_dir / "node.json"
        wait_until(lambda: file.exists() and self.info()["pid"] == self.process.pid)

    def join(self, name: str, *flags: str) -> "Node":
        """Starts another node, whose own default paths are under `home/name`."""
        node = Node(self.home / name, self._cleanup)
        node.data_dir.mkdir(parents=True, mode=0o700)
        paths = ["--data-dir", node.data_dir, "--key-file", self.data_dir / "cluster.key"]
        arguments = [self.info()["address"], "--name", name, "--role=none", *paths, *flags]
        node.process = node.spawn(BINARY, "join", *arguments)
        wait_until((node.data_dir / "node.json").exists)
        return node

    def num_hosts(self, kind: str) -> int:
        rows = json.loads(self.instances())
        return sum(row["endpoint"] == f"starling/actors/{kind}" for row in rows)

    def info(self) -> Any:
        return json.loads((self.data_dir / "node.json").read_text())

    def spawn(self, *command: str | Path) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, env=self._env, cwd=self.home)
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)
        return process

    def output(self, *command: str | Path) -> str:
        return subprocess.check_output(
            command, env=self._env, cwd=self.data_dir, text=True, timeout=TIMEOUT
        )

    def spawn_worker(self, **options: object) -> subprocess.Popen[bytes]:
        script = Path(__file__).with_name("scripted_worker.py")
        return self.spawn(sys.executable, script, "m", json.dumps(options))

    def start_worker(self, **options: object) -> subprocess.Popen[bytes]:
        process = self.spawn_worker(**options)
        self.wait_for_worker()
        return process

    def wait_for_worker(self) -> None:
        wait_until(lambda: "m" in self.models() and "test/m/run" in self.instances())

    def wait_for_no_worker(self) -> None:
        wait_until(lambda: "m" not in self.models() and "test/m/run" not in self.instances())

    def instances(self) -> str:
        return self.output(BINARY, "instances", "--json")

    def models(self) -> list[str]:
        with self.http("models") as response:
            return [model["id"] for model in json.load(response)["data"]]

    def http(self, path: str, **body: object) -> Any:
        url = f"http://{self.info()['http']}/v1/{path}"
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(url, data, {"content-type": "application/json"})
        return _HTTP.open(request, timeout=TIMEOUT)

    def complete(self, prompt: str, **body: object) -> Any:
        body = {"model": "m", "prompt": prompt, "max_tokens": None, **body}
        with self.http("completions", **body) as response:
            return json.load(response)

    def events(self, path: str, **body: object) -> Iterator[Any]:
        """Yields the first choice of each server-sent event, and raises an error event."""
        with self.http(path, stream=True, **body) as response:
            for line in response:
                if line.startswith(b"data: {"):
                    event = json.loads(line[6:])
                    if error := event.get("error"):
                        raise starling.CallError(error["code"], error["message"])
                    yield event["choices"][0]

    def generate(self, prompt: str) -> Iterator[str]:
        events = self.events("completions", model="m", prompt=prompt, max_tokens=None)
        return (event["text"] for event in events if event["text"])

    def call(self, request: object, name: str = "test/m/run", **options: Any) -> Iterator[Any]:
        responses = starling.call(name, request, socket=self.socket, **options)
        with closing(asyncio.new_event_loop()) as loop:
            try:
                while True:
                    yield loop.run_until_complete(anext(responses))
            except StopAsyncIteration:
                return
            finally:
                loop.run_until_complete(responses.aclose())
