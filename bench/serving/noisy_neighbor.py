"""Measures tenant isolation: one tenant abuses a gateway while a second sends ordinary requests.

Starts a gateway and two simulated workers with default settings. For each abuse, prints the second tenant's errors and
time to first token (TTFT), the slowest /live and the gateway's peak RSS. Exits with 1 on an error or above 600 MB; a
p99 TTFT above three times the quiet value is marked. Linux only; takes under three minutes.
"""

import argparse
import asyncio
import collections
import concurrent.futures
import http.client
import itertools
import json
import multiprocessing
import os
import pathlib
import resource
import sys
import time
import urllib.request

from harness import RELEASE, Cluster, percentile, random_prompt

MODEL = "simulated"
NOISY_KEY = "key-of-the-noisy-tenant"
QUIET_KEY = "key-of-the-quiet-tenant"
RSS_MAX_MB = 600
TTFT_RATIO_TARGET = 3
PROBE_INTERVAL_S = 0.07
# Every tenth probe is padded to this size, so that it needs the memory budget and the tokenizer pool.
LARGE_PROBE_BYTES = 40_000

# Clients that `hold` send their payload once and never read; the others read each response and send again.
Abuse = collections.namedtuple("Abuse", "clients payload hold", defaults=[False])


def post(path, body, length=None):
    head = f"POST {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\nauthorization: Bearer {NOISY_KEY}\r\n"
    return f"{head}content-type: application/json\r\ncontent-length: {length or len(body)}\r\n\r\n{body}".encode()


def completion(path="/v1/completions", **fields):
    return post(path, json.dumps({"model": MODEL, "max_tokens": 1, **fields}, separators=(",", ":")))


def chat(**fields):
    return completion("/v1/chat/completions", messages=[{"role": "user", "content": "a"}], **fields)


TINY_OBJECTS = [{"a": 1}] * 1_000_000
ABUSES = {
    "large-batch": lambda: Abuse(1, completion(prompt=["a"] * 128, n=2)),
    "parallel-batches": lambda: Abuse(8, completion(prompt=["a"] * 20)),
    "unread-streams": lambda: Abuse(
        3, completion(prompt="a", max_tokens=30_000, stream=True, logprobs=5, ignore_eos=True), hold=True
    ),
    "long-generations": lambda: Abuse(
        48, completion(prompt="a", max_tokens=30_000, stream=True, ignore_eos=True), hold=True
    ),
    "objects-in-tools": lambda: Abuse(8, chat(tools=TINY_OBJECTS)),
    "objects-in-kwargs": lambda: Abuse(8, chat(chat_template_kwargs={"a": TINY_OBJECTS})),
    "objects-in-unknown": lambda: Abuse(8, chat(unknown=TINY_OBJECTS)),
    "long-word": lambda: Abuse(4, completion(prompt="a" * 8_000_000)),
    "long-token-list": lambda: Abuse(8, completion(prompt=[1] * 4_000_000)),
    "unfinished-bodies": lambda: Abuse(200, post("/v1/completions", " " * 7_999_999, 8_000_000), hold=True),
    "one-byte-bodies": lambda: Abuse(4100, post("/v1/completions", "{", 100), hold=True),
    "silent-connections": lambda: Abuse(9000, b"", hold=True),
    "silent-http2": lambda: Abuse(9000, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0", hold=True),
    "unfinished-headers": lambda: Abuse(9000, b"GET /live HTTP/1.1\r\nx: " + b"a" * 16_000, hold=True),
}


async def send_abuse(address, abuse, seconds):
    """Returns how often the abusive clients saw each outcome."""
    host, port = address.rsplit(":", 1)
    outcomes = collections.Counter()
    connecting = asyncio.Semaphore(64)

    async def exchange():
        async with connecting:
            reader, writer = await asyncio.open_connection(host, port)
        try:
            for start in range(0, len(abuse.payload), 1 << 18):
                writer.write(abuse.payload[start : start + (1 << 18)])
                await writer.drain()
            if abuse.hold:
                writer.transport.pause_reading()
                outcomes["sent"] += 1
                await asyncio.Future()
            outcomes[(await reader.read())[9:12].decode() or "closed"] += 1
        finally:
            writer.transport.abort()

    async def client():
        while True:
            try:
                await exchange()
            except OSError as error:
                outcomes[type(error).__name__] += 1
                await asyncio.sleep(0.1)

    await asyncio.wait([asyncio.create_task(client()) for _ in range(abuse.clients)], timeout=seconds)
    return dict(outcomes)


def run_abuser(address, name, seconds, pipe):
    # A real abuser does not compete with the gateway for its cores.
    os.nice(5)
    abuse = ABUSES[name]()
    pipe.send("ready")
    pipe.send(asyncio.run(send_abuse(address, abuse, seconds)))


def probe_ttft(address, number):
    """Sends one request as the quiet tenant on a new connection and returns its TTFT in ms."""
    body = {"model": MODEL, "prompt": random_prompt(30, number), "max_tokens": 4, "stream": True, "ignore_eos": True}
    if number % 10 == 0:
        body["user"] = "u" * LARGE_PROBE_BYTES
    headers = {"authorization": f"Bearer {QUIET_KEY}", "content-type": "application/json"}
    request = urllib.request.Request(f"http://{address}/v1/completions", json.dumps(body).encode(), headers)
    start = time.perf_counter()
    with urllib.request.urlopen(request, timeout=10) as response:
        first = response.readline()
        ttft = (time.perf_counter() - start) * 1e3
        if b"[DONE]" not in (events := first + response.read()):
            raise http.client.HTTPException(f"the stream failed: {events[-200:]}")
    return ttft


def probe_live(address):
    start = time.perf_counter()
    with urllib.request.urlopen(f"http://{address}/live", timeout=2):
        return (time.perf_counter() - start) * 1e3


def latencies(probes):
    return [probe.result() for probe in probes if not probe.exception()]


def measure(cluster, seconds, numbers):
    """Probes at a fixed rate (open loop), so that a stall cannot hide its own samples."""
    proc = pathlib.Path(f"/proc/{cluster.gateway.process.pid}")
    (proc / "clear_refs").write_text("5")  # Resets the peak RSS.
    requests = []
    liveness_probes = []
    end = time.monotonic() + seconds
    with concurrent.futures.ThreadPoolExecutor(64) as pool:
        while time.monotonic() < end:
            requests.append(pool.submit(probe_ttft, cluster.gateway.http, next(numbers)))
            liveness_probes.append(pool.submit(probe_live, cluster.gateway.http))
            time.sleep(PROBE_INTERVAL_S)
    return argparse.Namespace(
        requests=len(requests),
        errors=[probe.exception() for probe in requests + liveness_probes if probe.exception()],
        p50=percentile(latencies(requests), 0.5),
        p99=percentile(latencies(requests), 0.99),
        live=percentile(latencies(liveness_probes), 1),
        rss=cluster.gateway.memory_bytes("VmHWM") / 1e6,
    )


def report(name, result, quiet, outcomes=""):
    """Prints one row and returns whether the case passed."""
    ratio = result.p99 / quiet.p99
    mark = "!" if ratio > TTFT_RATIO_TARGET else " "
    print(
        f"{name:20}{result.requests:9}{len(result.errors):7}{result.p50:8.1f}{result.p99:8.1f}{quiet.p99:10.1f}"
        f"{ratio:6.1f}x{mark}{result.live:9.1f}{result.rss:8.0f}  {outcomes}",
        flush=True,
    )
    if result.errors:
        print(f"  first error: {result.errors[0]!r}")
    return not result.errors and result.rss < RSS_MAX_MB


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=RELEASE / "starling")
    parser.add_argument("--cases", nargs="+", choices=ABUSES, default=list(ABUSES))
    parser.add_argument("--seconds", type=float, default=10, help="duration of each case")
    args = parser.parse_args()

    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with Cluster(args.binary) as cluster:
        cluster.add_gateway(*cluster.use_api_keys(f"{QUIET_KEY} tenant=quiet", f"{NOISY_KEY} tenant=noisy"))
        cluster.add_node("workers", "--engine", "simulated", "--served-model-name", MODEL, "--workers", "2")
        cluster.wait_ready(2)

        numbers = itertools.count()
        measure(cluster, 1, numbers)  # Warm-up.
        print(f"{'case':20} requests errors  p50 ms  p99 ms quiet p99  ratio  /live ms  RSS MB  abuser's outcomes")
        quiet = measure(cluster, args.seconds, numbers)
        passed = report("quiet", quiet, quiet)

        for name in args.cases:
            receiver, sender = multiprocessing.Pipe(duplex=False)
            abuser = multiprocessing.Process(
                target=run_abuser, args=(cluster.gateway.http, name, args.seconds, sender), daemon=True
            )
            abuser.start()
            sender.close()
            receiver.recv()
            passed &= report(name, measure(cluster, args.seconds, numbers), quiet, receiver.recv())
            abuser.join()
            cluster.wait_for_zero("starling_gateway_requests_in_flight")

    print("no errors, and RSS within its limit" if passed else "FAILED")
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
