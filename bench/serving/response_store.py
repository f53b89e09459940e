"""Measures the latency that storing a response adds, and a rolling replacement of gateways with a full store.

The engine is simulated, and takes 1 ms a step. Each replacement starts with an empty data directory once its
predecessor has exited. The data directories are in TMPDIR, which should be on the kind of disk to measure.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import records
from harness import Cluster, Node, get, percentile, print_header, print_machine, print_row, serving_parser, wait_for

TIMING = """[curve.terms]
step_ms = 1.0
prefill_token_ms = 0.0
attention_million_ms = 0.0
context_token_ms = 0.0
"""
CONNECTIONS = 48
WARM_UP_REQUESTS = 200
# The chart's default termination grace period.
GRACE_SECONDS = 635


class Connection(http.client.HTTPConnection):
    def call(self, method: str, path: str, body: dict[str, Any] | None = None) -> tuple[int, Any]:
        self.request(method, path, body and json.dumps(body).encode(), {"content-type": "application/json"})
        reply = self.getresponse()
        return reply.status, json.load(reply)

    def create(self, *, store: bool, tokens: int) -> str:
        body = {"model": "m", "input": "hi", "max_output_tokens": tokens, "store": store}
        _, response = self.call("POST", "/v1/responses", body)
        if response.get("store") != store:
            raise SystemExit(f"unexpected response: {response}")
        return str(response["id"])


def add_gateway(cluster: Cluster, name: str) -> Node:
    gateway: Node = cluster.add_node(
        name, "--role", "gateway", "--response-store-size", "768MiB", "--drain-delay-secs", 0
    )
    wait_for(f"{name} to be ready", lambda: get(f"{gateway.url}/ready") is not None, timeout=GRACE_SECONDS)
    return gateway


@contextlib.contextmanager
def deployment(binary: str, num_gateways: int) -> Iterator[tuple[Cluster, list[Node]]]:
    with Cluster(binary) as cluster:
        timing = cluster.directory / "timing.toml"
        timing.write_text(TIMING)
        engine = ["--engine", "simulated", "--timing", timing, "--served-model-name", "m", "--max-num-seqs", 64]
        cluster.add_node("worker", "--role", "router,worker", *engine)
        yield cluster, [add_gateway(cluster, f"old-{number}") for number in range(num_gateways)]


def measure_latency(binary: str, num_gateways: int, num_requests: int) -> None:
    samples: dict[bool, list[float]] = {False: [], True: []}
    with deployment(binary, num_gateways) as (_, gateways):
        connection = Connection(gateways[0].http)
        for number in range(2 * (WARM_UP_REQUESTS + num_requests)):
            store = number % 2 == 1
            started = time.perf_counter()
            connection.create(store=store, tokens=1)
            samples[store].append((time.perf_counter() - started) * 1e3)

    plain, stored = (samples[store][WARM_UP_REQUESTS:] for store in (False, True))
    medians = percentile(plain, 0.5), percentile(stored, 0.5)
    added = medians[1] - medians[0], percentile(stored, 0.99) - percentile(plain, 0.99)
    print_row(num_gateways, *(round(ms, 2) for ms in (*medians, *added)))


def for_each(gateways: list[Node], items: list[Any], action: Callable[[Connection, Any], Any]) -> list[Any]:
    """Returns the results in no particular order."""

    def run_share(index: int) -> list[Any]:
        with contextlib.closing(Connection(gateways[index % len(gateways)].http)) as connection:
            return [action(connection, item) for item in items[index::CONNECTIONS]]

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        return [result for share in pool.map(run_share, range(CONNECTIONS)) for result in share]


def measure_replacement(binary: str, num_gateways: int, num_responses: int, num_reads: int) -> None:
    with deployment(binary, num_gateways) as (cluster, gateways):
        ids = for_each(gateways, [16] * num_responses, lambda it, tokens: it.create(store=True, tokens=tokens))
        stored_mib = round(gateways[0].metric("starling_gateway_response_store_bytes") / 2**20)

        stops, starts = [], []
        for number, old in enumerate(gateways):
            started = time.perf_counter()
            old.process.terminate()
            old.process.wait(GRACE_SECONDS)
            exited = time.perf_counter()
            gateways[number] = add_gateway(cluster, f"new-{number}")
            stops.append(exited - started)
            starts.append(time.perf_counter() - exited)

        sample = random.sample(ids, min(num_reads, len(ids)))
        statuses = for_each(gateways, sample, lambda it, name: it.call("GET", f"/v1/responses/{name}")[0])

    missing = f"{sum(status != 200 for status in statuses)} of {len(sample):,}"
    print_row(num_gateways, num_responses, stored_mib, round(max(stops), 1), round(max(starts), 1), missing)


def main() -> None:
    parser = serving_parser(__doc__)
    parser.add_argument("--requests", type=int, default=2000, help="timed requests of each kind")
    parser.add_argument("--responses", type=int, default=220_000, help="responses stored before the replacement")
    parser.add_argument("--reads", type=int, default=20_000, help="responses read back after it")
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "response-store")

    print_machine()
    print_header("Gateways", "Not stored, ms", "Stored, ms", "Added to the median, ms", "Added to p99, ms")
    for num_gateways in (1, 2):
        measure_latency(args.binary, num_gateways, args.requests)

    print_header("Gateways", "Responses", "MiB on a gateway", "Longest stop, s", "Longest start, s", "Missing")
    for num_gateways in (2, 3):
        measure_replacement(args.binary, num_gateways, args.responses, args.reads)

    recorder.save()


if __name__ == "__main__":
    main()
