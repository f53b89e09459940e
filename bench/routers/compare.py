"""Replays a trace through real routers in front of the same mock engines, and reports latency against load.

  bench/run.py routers --trace multi-turn --rates 50,80,110
  bench/run.py routers --trace conversation_trace.jsonl --routers "starling,starling --config router.toml,dynamo"

See bench/README.md for the setup and the trace. `dynamo-policy` is Starling with Dynamo's published cost function and
tuned weights, not Dynamo itself. Each combination of router, rate and seed takes about a minute, so the defaults take
about 30 minutes.
"""

import asyncio
import statistics
import sys
from pathlib import Path
from typing import NamedTuple

import uvloop

import records
from harness import integers, percentile, print_header, print_machine, print_row, serving_parser
from routers import client, deployment, mock_engine, workloads

REQUEST_TIMEOUT_SECONDS = 120


class Result(NamedTuple):
    ttft_p50_ms: float
    ttft_p99_ms: float
    e2e_p50_ms: float
    hit_rate: float
    failed: int


async def send(http, url, request):
    await asyncio.sleep(request.arrival_seconds)
    return await client.complete(http, url, request.prompt, request.max_tokens)


async def replay(urls, requests):
    async with client.connect(REQUEST_TIMEOUT_SECONDS) as http:
        sends = (send(http, urls[index % len(urls)], request) for index, request in enumerate(requests))
        return await asyncio.gather(*sends)


def measure(args, router, requests):
    with deployment.deploy(deployment.MockDeployment, args, router) as target:
        outcomes = uvloop.run(replay(target.urls, requests))
        cached_tokens = sum(target.engine_metric(mock_engine.CACHED_TOKENS))
        hit_rate = cached_tokens / sum(target.engine_metric(mock_engine.PROMPT_TOKENS))

    # A failed request counts as a timeout, so that shedding load cannot improve a percentile.
    succeeded = [outcome for outcome in outcomes if not outcome.error]
    timeouts = [REQUEST_TIMEOUT_SECONDS * 1e3] * (len(outcomes) - len(succeeded))
    ttft = [outcome.ttft_seconds * 1e3 for outcome in succeeded] + timeouts
    e2e = [outcome.e2e_seconds * 1e3 for outcome in succeeded] + timeouts
    return Result(percentile(ttft, 0.5), percentile(ttft, 0.99), percentile(e2e, 0.5), hit_rate, len(timeouts))


def main():
    parser = serving_parser(__doc__)
    deployment.add_flags(parser, "starling,sglang,dynamo-policy", engines=8, blocks=8_192)
    parser.add_argument("--slow", type=int, default=0, help=f"engines that are {deployment.SLOWDOWN} times slower")
    parser.add_argument("--trace", default="multi-turn", help="multi-turn, shared-documents or a Mooncake trace file")
    parser.add_argument("--rates", type=integers, default="36,46,54", help="requests per second")
    parser.add_argument("--seconds", type=int, default=50, help="duration of the arrivals")
    records.add_json_flag(parser)
    args = parser.parse_args()
    if args.trace not in workloads.SYNTHETIC and not Path(args.trace).is_file():
        parser.error(f"--trace: {args.trace} is neither a file nor a synthetic trace; see bench/README.md")

    recorder = records.Recorder(args.json, "routers", ["--peers", "--model"])
    deployment.prepare(args)

    print_machine()
    print_header("Requests/s", "Router", "TTFT p50, ms", "TTFT p99, ms", "End-to-end p50, ms", "Hit rate", "Failed")
    for rate in args.rates:
        results = {router: [] for router in args.routers}
        for seed in range(1, args.seeds + 1):
            requests = workloads.poisson_requests(args.trace, sorted(args.token_ids), rate, rate * args.seconds, seed)
            for router, runs in results.items():
                runs.append(measure(args, router, requests))
                print(f"rate {rate}, seed {seed}, {router.label}: {runs[-1]}", file=sys.stderr)

        for router, runs in results.items():
            median = Result(*map(statistics.median, zip(*runs)))
            latencies = map(round, (median.ttft_p50_ms, median.ttft_p99_ms, median.e2e_p50_ms))
            print_row(rate, router.label, *latencies, round(median.hit_rate, 3), sum(run.failed for run in runs))
        recorder.save(note=f"Seeds per row: {args.seeds}.")


if __name__ == "__main__":
    main()
