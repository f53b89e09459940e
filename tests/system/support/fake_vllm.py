#!/usr/bin/env python3
"""A fake `vllm serve` with a subprocess, controlled through files in $HOME.

Each start writes its process IDs and arguments to `$NODE.json`, by default `engine.json`. While
`hold` or `hold-$PID` exists, responses pause after their first token. The server does not listen
while `loading` exists, and a start fails while `$NODE.broken` exists. With
`--refuse-connector RANK`, that rank does not start with a KV connector.

With `--nnodes 2`, rank 1 connects to rank 0, which then appends both nodes' names to `groups`.
Like a collective operation, neither rank exits when the other does, and responses hang.
"""

import argparse
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from socketserver import ThreadingUnixStreamServer

parser = argparse.ArgumentParser()
parser.add_argument("subcommand")
parser.add_argument("model")
parser.add_argument("--host")
parser.add_argument("--port", type=int)
parser.add_argument("--uds")
parser.add_argument("--api-key", default=os.environ.get("VLLM_API_KEY"))
parser.add_argument("--kv-events-config", type=json.loads)
parser.add_argument("--kv-transfer-config", type=json.loads)
parser.add_argument("--fail", action="store_true")
parser.add_argument("--refuse-connector", type=int)
parser.add_argument("--subprocess-ignores-sigterm", action="store_true")
parser.add_argument("--nnodes", type=int, default=1)
parser.add_argument("--node-rank", type=int, default=0)
parser.add_argument("--master-addr")
parser.add_argument("--master-port", type=int)
parser.add_argument("--headless", action="store_true")
args, _ = parser.parse_known_args()
node = os.environ.get("NODE", "engine")
rank_lost = threading.Event()
holds = [Path.home() / "hold", Path.home() / f"hold-{os.getpid()}"]


class Handler(BaseHTTPRequestHandler):
    def address_string(self) -> str:
        return "client"

    def authorize(self) -> bool:
        allowed = not args.api_key or self.headers["Authorization"] == f"Bearer {args.api_key}"
        self.send_response(200 if allowed else 401)
        self.end_headers()
        return allowed

    def do_GET(self) -> None:
        if self.authorize() and self.path == "/v1/models":
            model = {"id": "fake", "root": args.model, "owned_by": "vllm", "max_model_len": 4096}
            self.wfile.write(json.dumps({"data": [model]}).encode())

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if not self.authorize():
            return
        for remaining in reversed(range(request["max_tokens"])):
            choice = {"token_ids": [100], "finish_reason": None if remaining else "length"}
            self.wfile.write(f"data: {json.dumps({'choices': [choice]})}\n\n".encode())
            while any(hold.exists() for hold in holds) or rank_lost.is_set():
                time.sleep(0.01)
        self.wfile.write(b"data: [DONE]\n\n")


def exit_on_sigterm(*_: object) -> None:
    os.write(1, b"received SIGTERM\n")
    os._exit(0)


def follow() -> None:
    while True:
        with socket.socket() as leader:
            if leader.connect_ex((args.master_addr, args.master_port)) == 0:
                leader.sendall(node.encode())
                signal.pause()
        time.sleep(0.02)


def lead() -> None:
    listener = socket.create_server((args.master_addr, args.master_port))
    follower, _ = listener.accept()
    with (Path.home() / "groups").open("a") as groups:
        print(node, follower.recv(100).decode(), args.master_port, file=groups)

    def watch() -> None:
        follower.recv(1)
        rank_lost.set()

    threading.Thread(target=watch, daemon=True).start()


print("arguments:", sys.argv)
if os.environ.get("INSPECT_MODEL"):
    # vLLM inspects a model with `python -m`.
    subprocess.run([sys.executable, "-m", "starling"])
if args.subprocess_ignores_sigterm:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
core = subprocess.Popen(["sleep", "600"])
signal.signal(signal.SIGTERM, exit_on_sigterm)
record = Path.home() / f"{node}.tmp"
record.write_text(json.dumps({"pids": [os.getpid(), core.pid], "env": [*os.environ], **vars(args)}))
record.rename(record.with_suffix(".json"))
if args.kv_transfer_config and args.refuse_connector == args.node_rank:
    sys.exit("ValueError: this model does not support KV transfer")
if args.fail or record.with_suffix(".broken").exists():
    sys.exit("CUDA out of memory")
while (Path.home() / "loading").exists():
    time.sleep(0.05)
if args.nnodes > 1:
    assert args.headless == (args.node_rank > 0)
    (follow if args.headless else lead)()
server = ThreadingUnixStreamServer if args.uds else ThreadingHTTPServer
server.request_queue_size = 128
server(args.uds or (args.host, args.port), Handler).serve_forever()
