"""Compares the CPU time of gateways, in interleaved rounds.

  bench/run.py gateways
  bench/run.py gateways --cases short --gateways starling,smg --baseline OTHER_BINARY

  starling        a gateway and router, whose workers run the simulated engine
  starling-http   the same, with each worker in front of a mock vLLM server
  smg, sglang, vllm-router   proxies in front of mock vLLM servers
  dynamo          Dynamo's frontend with its KV router and fastokens, in front of its mock workers
  dynamo-hf       the same with its default tokenizer, which is slower
  floor           no gateway: a mock server writes the events itself

By default, the peers run beside `starling`, and beside `starling-http` in the paced case.
"""

from __future__ import annotations

import argparse
import itertools
import resource
from pathlib import Path
from statistics import median
from typing import NamedTuple

import records
from gateways import load
from gateways.deployment import NAMES, PEER_NAMES, PROXY_COMMANDS, STARLING_USES_HTTP, Deployment
from gateways.load import Gateway, Load, Measurement
from harness import median_ratio, names, print_header, print_machine, print_row, serving_parser

DEFAULT_PEERS = ["dynamo", *PROXY_COMMANDS]
STREAM_TOKENS = 256


class Case(NamedTuple):
    words: int
    tokens: int = 4
    stream: bool = False
    # None stands for `--streams`.
    connections: int | None = 64
    distinct: int = 0
    rate: float | None = None
    step_ms: int = 0

    @property
    def is_per_token(self) -> bool:
        return self.tokens == STREAM_TOKENS

    def build_load(self, streams: int) -> Load:
        body = {
            "messages": [{"role": "user", "content": load.words(self.words)}],
            "max_tokens": self.tokens,
            "stream": self.stream,
            "ignore_eos": True,
        }
        return Load(load.CHAT, body, self.connections or streams, self.distinct, self.rate)


CASES = {
    "short": Case(200, distinct=200),
    "long": Case(4000, distinct=200),
    "new": Case(4000, connections=16),
    "light": Case(200, stream=True, connections=4, distinct=200, rate=100),
    "stream": Case(20, STREAM_TOKENS, stream=True),
    "paced": Case(20, STREAM_TOKENS, stream=True, connections=None, step_ms=30),
}

# The rounds of each gateway.
Results = dict[str, list[Measurement]]


def baseline_name(name: str) -> str:
    return name.replace("starling", "baseline")


def start_gateways(args: argparse.Namespace, deployment: Deployment) -> list[Gateway]:
    selected = args.gateways or [
        "starling-http" if deployment.step_ms else "starling",
        *DEFAULT_PEERS,
    ]
    gateways = [deployment.start(name) for name in selected]
    for name, uses_http in STARLING_USES_HTTP.items():
        if args.baseline and name in selected:
            baseline = deployment.start_starling(baseline_name(name), args.baseline, uses_http)
            gateways.append(baseline)
    return gateways


def measure_case(args: argparse.Namespace, gateways: list[Gateway], case: Case) -> Results:
    for gateway in gateways:
        load.warm_up(args, gateway, case._replace(tokens=4).build_load(args.streams))

    results: Results = {gateway.name: [] for gateway in gateways}
    for _, gateway in itertools.product(range(args.rounds), gateways):
        result = load.measure(args, gateway, case.build_load(args.streams), args.seconds)
        # Tokens that arrive together may share an event, but a paced stream must not be buffered.
        if case.step_ms and result.events_per_request < case.tokens / 4:
            raise SystemExit(f"{gateway.name} sent too few events: {result}")
        results[gateway.name].append(result)
    return results


def print_costs(case_name: str, results: Results) -> None:
    case = CASES[case_name]
    unit, per_request = ("token", case.tokens) if case.is_per_token else ("request", 1)
    for name, rounds in results.items():
        rate = median(each.requests_per_second for each in rounds) * per_request
        first_byte_ms = median(each.first_byte_ms for each in rounds)
        gateway_us = median(each.cost.gateway_us for each in rounds) / per_request
        workers_us = median(each.cost.workers_us for each in rounds) / per_request
        costs = [round(gateway_us, 1), round(workers_us, 1) or ""]
        print_row(case_name, name, unit, round(rate), round(first_byte_ms, 2), *costs)


def print_ratios(case_name: str, results: Results) -> None:
    for name, other in itertools.permutations(results, 2):
        if name not in STARLING_USES_HTTP or other not in (*PEER_NAMES, baseline_name(name)):
            continue

        pair = results[name], results[other]
        alone = median_ratio(*([each.cost.gateway_us for each in rounds] for rounds in pair))
        total = median_ratio(*([each.cost.total_us for each in rounds] for rounds in pair))
        # A simulated worker includes its engine, and Dynamo's workers are not counted.
        is_comparable = other == baseline_name(name) or (
            STARLING_USES_HTTP[name] and other in PROXY_COMMANDS
        )
        print_row(case_name, name, other, alone, total if is_comparable else "")


def main() -> None:
    parser = serving_parser(__doc__)
    parser.add_argument("--gateways", type=names(NAMES))
    parser.add_argument("--cases", type=names(CASES), default=list(CASES), help=", ".join(CASES))
    parser.add_argument("--baseline", type=Path, help="another Starling binary to compare with")
    parser.add_argument("--streams", type=int, default=1000, help="of the paced case")
    load.add_flags(parser, seconds=1.5)
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "gateways")

    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))

    print_machine()
    costs = ["Gateway and router CPU, µs", "Workers' CPU, µs"]
    print_header("Case", "Gateway", "Unit", "Units/s", "First byte p50, ms", *costs)
    results = {}
    for step_ms, case_names in itertools.groupby(args.cases, lambda name: CASES[name].step_ms):
        with Deployment(args, step_ms) as deployment:
            gateways = start_gateways(args, deployment)
            for name in case_names:
                results[name] = measure_case(args, gateways, CASES[name])
                print_costs(name, results[name])

    print_header("Case", "Gateway", "Against", "CPU ratio", "CPU ratio with workers")
    for name, case_results in results.items():
        print_ratios(name, case_results)
    recorder.save()


if __name__ == "__main__":
    main()
