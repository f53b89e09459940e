"""Sends a million requests, restarts the gateway, and times queries of their records and usage."""

from __future__ import annotations

import json
import time
from statistics import median
from typing import Any

import records
from gateways import load
from gateways.deployment import TIMING
from gateways.load import CHAT, Gateway, Load
from harness import (
    Cluster,
    Node,
    post,
    print_header,
    print_machine,
    print_row,
    serving_parser,
    terminate,
)

FIRST_ID = "proxy-first"
OUTPUT_TOKENS = 4
BODY = {
    "messages": [{"role": "user", "content": "Hello"}],
    "max_tokens": OUTPUT_TOKENS,
    "ignore_eos": True,
}


def timed_query(node: Node, *arguments: object) -> tuple[Any, list[float]]:
    """Returns a command's output, and the milliseconds of three runs of the whole process."""
    times = []
    for _ in range(3):
        start = time.perf_counter()
        output = node.cli(*arguments, "--json")
        times.append((time.perf_counter() - start) * 1e3)
    return json.loads(output), times


def main() -> None:
    parser = serving_parser(__doc__)
    parser.add_argument("--requests", type=int, default=1_000_000)
    load.add_flags(parser, seconds=1800)
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "request-records")
    print_machine()

    with Cluster(args.binary, "--engine", "simulated") as cluster:
        timing = cluster.directory / "timing.toml"
        timing.write_text(TIMING.format(step_ms=0))
        node = cluster.add_worker("gateway", "--timing", timing)
        cluster.wait_ready(1)

        with post(
            node.url + CHAT, {"model": cluster.model, **BODY}, {"x-request-id": FIRST_ID}
        ) as response:
            prompt_tokens = json.load(response)["usage"]["prompt_tokens"]
        gateway = Gateway("starling", node.process.pid, node.http, cluster.model)
        report = load.send(
            args, gateway, Load(CHAT, BODY, max_requests=args.requests - 1), args.seconds
        )
        if report["failed"]:
            raise SystemExit(f"requests failed: {report}")
        sent = report["requests"] + 1

        terminate(cluster.nodes.pop("gateway").process)
        node = cluster.add_worker("gateway", "--timing", timing)

        explained, explain_ms = timed_query(node, "requests", FIRST_ID)
        failed, filter_ms = timed_query(node, "requests", "--failed")
        usage, usage_ms = timed_query(node, "usage", "--by", "model")
        [total] = usage["usage"]
        counted = [
            total["requests"],
            total["prompt_tokens"]["count"],
            total["output_tokens"]["count"],
        ]
        expected = [sent, sent * prompt_tokens, sent * OUTPUT_TOKENS]
        if len(explained["records"]) != 1 or failed["requests"] or counted != expected:
            raise SystemExit(
                f"wrong results: {explained}, {failed}, {counted} instead of {expected}"
            )
        disk_bytes = sum(file.stat().st_size for file in (node.data_dir / "records").iterdir())

    print_header(
        "Requests",
        "Disk per request, bytes",
        "Explain the first, ms",
        "Search for failures, ms",
        "Usage, ms",
    )
    print_row(
        sent,
        round(disk_bytes / sent),
        *(round(median(ms)) for ms in (explain_ms, filter_ms, usage_ms)),
    )
    recorder.save()


if __name__ == "__main__":
    main()
