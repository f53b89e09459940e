"""Reaches a node's managed engine directly, as only the node's user can."""

import re
import socket
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from .client import Client, Headers
from .node import Node


class ManagedClient(Client):
    """Finds the engine's socket, or its port and key, through the flags that the node logged."""

    def __init__(self, node: Node) -> None:
        [flags] = re.findall("starting the engine added_flags=(.*)", node.log())
        [self.runtime_dir] = set(map(Path, re.findall(r"(/[^\s:\"]*/starling-\w{16})/", flags)))
        port = re.search(r"--port (\d+)", flags)
        super().__init__(int(port[1]) if port else 0)

    @property
    def key(self) -> str:
        return (self.runtime_dir / "api-key").read_text()

    def connect(self) -> HTTPConnection:
        connection = super().connect()
        if not self.port:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(connection.timeout)
            connection.sock.connect(str(self.runtime_dir / "http.sock"))
        return connection

    def send(self, path: str, body: Any = None, headers: Headers = None) -> HTTPConnection:
        if self.port and headers is None:
            headers = {"authorization": f"Bearer {self.key}"}
        return super().send(path, body, headers)
