"""Measures the CPU time of every interface, at its usual size and at ten times that.

bench/run.py interfaces
bench/run.py interfaces --contents agent --interfaces chat,messages

prompt   a new prompt of 1,000 words, or as many token IDs as it has
agent    a turn with 8 tools and 10 tool calls, of which only the last result is new
output   a stream of 100 tokens
batch    16 documents of 100 words
"""

from __future__ import annotations

import argparse
import functools
import itertools
import random
import statistics
import tempfile
from collections.abc import Callable
from pathlib import Path

import records
from gateways import load
from gateways.actor_calls import ActorCalls
from gateways.bodies import APIS, Content, agent_conversation
from gateways.deployment import Deployment
from gateways.load import Cost, Gateway, Load
from harness import (
    RELEASE,
    ROOT,
    fetch_tokenizer,
    median_ratio,
    names,
    print_header,
    print_machine,
    print_row,
    serving_parser,
    write_long_context_model,
)

SCALES = (1, 10)
CLIENTS = 16
# The default model's own template ignores tools.
CHAT_TEMPLATE = ROOT / "tests/clients/chat_template.jinja"
ACTOR_LANGUAGES = {"actor-rust": "Rust", "actor-python": "Python"}
CHAT_APIS = ["chat", "responses", "messages"]
NAMES = [*APIS, *ACTOR_LANGUAGES]
STRICT_TOOL_APIS = ["responses-strict", "responses-both"]
INTERFACES = {
    "prompt": [name for name in NAMES if name not in STRICT_TOOL_APIS],
    "agent": [*CHAT_APIS, *STRICT_TOOL_APIS],
    "output": [*CHAT_APIS, "completions", "vllm-tokens", "sglang-tokens"],
    "batch": ["embeddings", "embeddings-ids"],
}

# Takes a duration in seconds.
Measure = Callable[[float], Cost]


def build_content(name: str, scale: int, corpus: str) -> Content:
    return {
        "prompt": Content(1000 * scale),
        "agent": agent_conversation(corpus, num_tools=8 * scale, num_steps=10 * scale),
        "output": Content(20, max_tokens=100 * scale, stream=True),
        "batch": Content(100, documents=16 * scale),
    }[name]


class Servers:
    """Starts what each interface needs, on first use."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment
        self.args = deployment.args
        self.corpus = self.args.corpus.read_text(encoding="utf-8")
        self.model = Path(deployment.enter_context(tempfile.TemporaryDirectory())) / "model"
        changes = {"tokenizer_config.json": {"chat_template": CHAT_TEMPLATE.read_text()}}
        source = fetch_tokenizer(self.args.binary, self.args.model)
        write_long_context_model(source, self.model, changes)

        self.gateway = functools.cache(self.start_gateway)
        self.actors = functools.cache(functools.partial(ActorCalls, deployment))

    def start_gateway(self, is_pooling: bool) -> Gateway:
        return self.deployment.start_starling(
            "starling", self.args.binary, uses_http=True, model=self.model, is_pooling=is_pooling
        )

    def prepare(self, interface: str, content: Content) -> Measure:
        if interface in ACTOR_LANGUAGES:
            text = " ".join(random.choices(self.corpus.split(), k=content.words))
            return functools.partial(self.actors(ACTOR_LANGUAGES[interface]).measure, text, CLIENTS)

        api = APIS[interface]
        gateway = self.gateway(api.is_pooling)
        requests = Load(api.path, api.build_body(content), CLIENTS)
        return lambda seconds: load.measure(self.args, gateway, requests, seconds).cost


def compare(args: argparse.Namespace, servers: Servers, content_name: str) -> None:
    interfaces = [name for name in INTERFACES[content_name] if name in args.interfaces]
    measures = {
        (name, scale): servers.prepare(name, build_content(content_name, scale, servers.corpus))
        for name, scale in itertools.product(interfaces, SCALES)
    }
    for measure in measures.values():
        measure(args.seconds / 4)

    costs: dict[tuple[str, int], list[Cost]] = {key: [] for key in measures}
    for _, key in itertools.product(range(args.rounds), measures):
        costs[key].append(measures[key](args.seconds))

    totals = {key: [cost.total_us for cost in rounds] for key, rounds in costs.items()}
    for name in interfaces:
        cells: list[object] = []
        for scale in SCALES:
            own = totals[name, scale]
            chat = totals.get(("chat", scale))
            workers = statistics.median(cost.workers_us for cost in costs[name, scale])
            ratio = median_ratio(own, chat) if chat else ""
            cells += [round(statistics.median(own)), round(workers), ratio]

        usual, tenfold = (totals[name, scale] for scale in SCALES)
        print_row(content_name, name, *cells, median_ratio(tenfold, usual))


def main() -> None:
    parser = serving_parser(__doc__)
    add = parser.add_argument
    add("--contents", type=names(INTERFACES), default=list(INTERFACES))
    add("--interfaces", type=names(NAMES), default=NAMES, help=", ".join(NAMES))
    add("--actor-calls", default=RELEASE / "actor-calls", help="the Rust actor and its caller")
    add("--python", help="an interpreter that can import starling; by default that of the tests")
    load.add_flags(parser, seconds=0.6)
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "interfaces", ["--actor-calls", "--python"])

    print_machine()
    usual = ["CPU, µs", "In workers, µs", "Against Chat"]
    tenfold = ["Tenfold: CPU, µs", "Tenfold: in workers, µs", "Tenfold: against Chat"]
    print_header("Content", "Interface", *usual, *tenfold, "Tenfold against usual")
    with Deployment(args) as deployment:
        servers = Servers(deployment)
        for content_name in args.contents:
            compare(args, servers, content_name)
    recorder.save()


if __name__ == "__main__":
    main()
