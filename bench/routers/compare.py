"""Replays a trace through real routers in front of the same mock engines, and plots latency against load.

  bench/run.py routers --trace multi-turn --rates 50,80,110
  bench/run.py routers --trace conversation_trace.jsonl --plot docs/images/routing.svg

See bench/README.md for the setup and the trace. `dynamo-policy` is Starling with Dynamo's published cost function and
tuned weights, not Dynamo itself. Each combination of router, rate and seed takes about a minute, so the defaults take
about 30 minutes.
"""

import asyncio
import contextlib
import json
import multiprocessing
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import aiohttp
import uvloop

from harness import (
    Cluster,
    free_port,
    get,
    percentile,
    post,
    print_header,
    print_machine,
    print_row,
    run,
    scrape,
    serving_parser,
    terminate,
    wait_for,
)
from routers import mock_engine, workloads

# Tuned on Mooncake's conversation trace. Dynamo's defaults are 1 and 1.
TUNED_DYNAMO_POLICY = '[policy]\nscorers = [{ name = "dynamo", prefill = 8.0, overlap = 2.0 }]\n'
SLOWDOWN = 2.5
REQUEST_TIMEOUT_SECONDS = 120
LABELS = {"starling": "Starling", "sglang": "sglang-router", "dynamo-policy": "Dynamo's formula, tuned"}


class Result(NamedTuple):
    ttft_p50_ms: float
    ttft_p99_ms: float
    e2e_p50_ms: float
    hit_rate: float
    failed: int


def engine_url(engine):
    return f"http://127.0.0.1:{engine.http_port}"


def single_token_words(model_dir):
    """Returns the token ID of each lowercase word that is one token after a space."""
    vocabulary = json.loads((model_dir / "tokenizer.json").read_text())["model"]["vocab"]
    words = {token[1:]: token_id for token, token_id in vocabulary.items() if token.startswith("Ġ")}
    return {word: words[word] for word in list(words)[:8_000] if word.isascii() and word.isalpha() and word.islower()}


@contextlib.contextmanager
def start_engines(args, token_ids):
    configs = [
        mock_engine.EngineConfig(free_port(), free_port(), args.blocks, SLOWDOWN if index < args.slow else 1)
        for index in range(args.engines)
    ]
    process = multiprocessing.Process(target=mock_engine.serve_engines, args=(configs, token_ids))
    process.start()
    try:
        wait_for("the engines", lambda: all(get(f"{engine_url(config)}/health") for config in configs))
        yield configs
    finally:
        process.kill()
        process.join()


@contextlib.contextmanager
def start_starling(args, engines, config):
    with Cluster(args.binary, "--engine", "vllm", "--model", args.model_dir) as cluster:
        flags = []
        if config:
            (cluster.directory / "router.toml").write_text(config)
            flags = ["--config", cluster.directory / "router.toml"]
        gateways = [cluster.add_gateway(*flags)]
        gateways += [cluster.add_node(f"gateway{index}", "--role", "gateway") for index in range(1, args.gateways)]
        for index, engine in enumerate(engines):
            events = f"tcp://127.0.0.1:{engine.events_port}"
            cluster.add_worker(f"worker{index}", "--engine-url", engine_url(engine), "--kv-events-endpoint", events)
        cluster.wait_ready(len(engines))
        yield [gateway.url for gateway in gateways]


@contextlib.contextmanager
def start_sglang(args, engines):
    def is_ready(url):
        return sum(worker["is_healthy"] for worker in json.loads(get(f"{url}/workers"))["workers"]) == len(engines)

    with contextlib.ExitStack() as stack:
        urls = []
        for _ in range(args.gateways):
            port = free_port()
            command = [sys.executable, "-m", "sglang_router.launch_router", "--policy", "cache_aware"]
            command += ["--host", "127.0.0.1", "--port", port, "--log-level", "warn"]
            command += ["--prometheus-host", "127.0.0.1", "--prometheus-port", free_port()]
            command += ["--worker-urls", *map(engine_url, engines), *args.sglang_flags.split()]
            stack.callback(terminate, subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL), timeout=2)
            urls.append(f"http://127.0.0.1:{port}")
        wait_for("sglang-router", lambda: all(map(is_ready, urls)), interval=0.2)
        yield urls


ROUTERS = {
    "starling": lambda args, engines: start_starling(args, engines, args.config and args.config.read_text()),
    "sglang": start_sglang,
    "dynamo-policy": lambda args, engines: start_starling(args, engines, TUNED_DYNAMO_POLICY),
}


def completion_body(prompt, max_tokens):
    return {"model": mock_engine.MODEL, "prompt": prompt, "max_tokens": max_tokens, "stream": True}


async def send(session, url, request):
    """Returns the TTFT and end-to-end latency in milliseconds, or None if the request fails."""
    await asyncio.sleep(request.arrival_seconds)
    start = time.perf_counter()
    first_token_at = None
    chunks = []
    with contextlib.suppress(aiohttp.ClientError, asyncio.TimeoutError):
        body = completion_body(request.prompt, request.max_tokens)
        async with session.post(f"{url}/v1/completions", json=body) as response:
            async for chunk in response.content.iter_any():
                chunks.append(chunk)
                if first_token_at is None and f" {mock_engine.OUTPUT_WORD}".encode() in chunk:
                    first_token_at = time.perf_counter()
        if b"".join(chunks).count(f" {mock_engine.OUTPUT_WORD}".encode()) == request.max_tokens and response.ok:
            return (first_token_at - start) * 1e3, (time.perf_counter() - start) * 1e3
    return None


async def replay(urls, requests):
    timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_SECONDS)
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=timeout) as session:
        sends = (send(session, urls[index % len(urls)], request) for index, request in enumerate(requests))
        return await asyncio.gather(*sends)


def measure(args, router, token_ids, requests):
    with start_engines(args, token_ids) as engines, ROUTERS[router](args, engines) as urls:
        probe = completion_body(f" {mock_engine.OUTPUT_WORD}", 1)
        wait_for("a response", lambda: all(post(f"{url}/v1/completions", probe).read() for url in urls), interval=0.2)
        latencies = uvloop.run(replay(urls, requests))

        def engine_total(metric):
            return sum(scrape(engine_url(engine), metric)[metric] for engine in engines)

        hit_rate = engine_total("vllm:prefix_cache_hits_total") / engine_total("vllm:prefix_cache_queries_total")
    # A failed request counts as a timeout, so that shedding load cannot improve a percentile.
    timeout_ms = REQUEST_TIMEOUT_SECONDS * 1e3
    ttft, e2e = zip(*(latency or (timeout_ms, timeout_ms) for latency in latencies))
    return Result(percentile(ttft, 0.5), percentile(ttft, 0.99), percentile(e2e, 0.5), hit_rate, latencies.count(None))


def plot(path, rates, medians):
    from matplotlib.figure import Figure

    figure = Figure(figsize=(12, 3), layout="constrained")
    titles = ["TTFT p50, ms", "TTFT p99, ms", "End-to-end p50, ms", "Prefix cache hit rate"]
    for column, (axes, title) in enumerate(zip(figure.subplots(1, len(titles)), titles)):
        for router, results in medians.items():
            axes.plot(rates, [result[column] for result in results], marker="o", label=LABELS[router])
        axes.set(title=title, xlabel="Requests/s", xticks=rates)
        axes.set_ylim(bottom=0)
        axes.grid(alpha=0.3)
    axes.legend(loc="lower left")
    figure.savefig(path, metadata={"Date": None})


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--trace", default="multi-turn", help="multi-turn, shared-documents or a Mooncake trace file")
    parser.add_argument("--routers", default=",".join(ROUTERS), help="default: %(default)s")
    parser.add_argument("--rates", default="36,46,54", help="requests per second")
    parser.add_argument("--seconds", type=int, default=50, help="duration of the arrivals")
    parser.add_argument("--seeds", type=int, default=3, help="the table shows medians over this many runs")
    parser.add_argument("--engines", type=int, default=8)
    parser.add_argument("--slow", type=int, default=0, help=f"engines that are {SLOWDOWN} times slower")
    parser.add_argument("--blocks", type=int, default=8_192, help="KV blocks of 32 tokens per engine")
    parser.add_argument("--gateways", type=int, default=1)
    parser.add_argument("--config", type=Path, help="configuration file for Starling's router")
    parser.add_argument("--sglang-flags", default="", help="additional flags for sglang-router")
    parser.add_argument("--plot", type=Path, help="output file, such as routing.svg")
    args = parser.parse_args()
    medians = {router: [] for router in args.routers.split(",")}
    if unknown := medians.keys() - ROUTERS.keys():
        parser.error(f"--routers: unknown router {min(unknown)}; expected {', '.join(ROUTERS)}")
    if args.trace not in workloads.SYNTHETIC and not Path(args.trace).is_file():
        parser.error(f"--trace: {args.trace} is neither a file nor a synthetic trace; see bench/README.md")
    args.model_dir = Path(run(args.binary, "fetch", args.model, "--engine", "vllm").strip())
    token_ids = single_token_words(args.model_dir)
    rates = [int(rate) for rate in args.rates.split(",")]

    print_machine()
    print_header("Requests/s", "Router", "TTFT p50/p99, ms", "End-to-end p50, ms", "Hit rate", "Failed, all seeds")
    for rate in rates:
        results = {router: [] for router in medians}
        for seed in range(1, args.seeds + 1):
            requests = workloads.poisson_requests(args.trace, sorted(token_ids), rate, rate * args.seconds, seed)
            for router, runs in results.items():
                runs.append(measure(args, router, token_ids, requests))
                print(f"rate {rate}, seed {seed}, {router}: {runs[-1]}", file=sys.stderr)
        for router, runs in results.items():
            median = Result(*map(statistics.median, zip(*runs)))
            medians[router].append(median)
            ttft = f"{median.ttft_p50_ms:,.0f}/{median.ttft_p99_ms:,.0f}"
            failed = sum(result.failed for result in runs)
            print_row(rate, LABELS[router], ttft, f"{median.e2e_p50_ms:,.0f}", f"{median.hit_rate:.3f}", failed)
    if args.plot:
        plot(args.plot, rates, medians)


if __name__ == "__main__":
    main()
