#!/usr/bin/env python3
"""Compares gateways on throughput, latency and CPU cost, in interleaved rounds.

  bench/run.py gateways --gateways starling,smg,sglang,vllm,dynamo --peers DIR
  bench/run.py gateways --gateways starling-http,sglang,vllm,dynamo,floor --peers DIR --cases paced --step-ms 30
  bench/run.py gateways --baseline OLD_STARLING_BINARY

Each gateway is pinned to core 0; its four workers and the load generator share core 1. On a busy machine, compare CPU
time, not rates.

  starling          workers run the simulated engine
  starling-http     each worker fronts a mock vLLM server, and the workers' CPU time is reported too
  smg, sglang, vllm proxies in front of mock OpenAI servers
  dynamo            Dynamo's frontend in KV mode, in front of its mock workers
  dynamo-fastokens  the same with `--tokenizer fastokens`
  floor             no gateway: a mock server writes the SSE events itself

DIR contains one virtual environment per peer: `smg` (PyPI smg), `sglang` (sglang-router), `vllm` (vllm-router) and
`dynamo` (ai-dynamo).
"""

import contextlib
import json
import os
import resource
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import records
from harness import (
    RELEASE,
    ROOT,
    Cluster,
    cpu_seconds,
    free_port,
    print_header,
    print_row,
    read_process_tree,
    run,
    run_json,
    serving_parser,
    terminate,
    wait_for,
)

NUM_WORKERS = 4
STREAM_TOKENS = 256
# Load generator flags. `--distinct N` cycles through N prompts; otherwise every prompt is unique.
CASES = {
    "short": "--words 200 --distinct 200",
    "long": "--words 4000 --distinct 200",
    "new": "--words 4000 --connections 16",
    "stream": f"--words 20 --tokens {STREAM_TOKENS} --stream",
    "paced": f"--words 20 --tokens {STREAM_TOKENS} --stream --connections {{streams}}",
    "first": "--words 200 --distinct 200 --stream --rate 100",
    "first-long": "--words 4000 --distinct 200 --stream --rate 50",
}
STREAM_CASES = {"stream", "paced"}
# Per-request logging is disabled because it costs these gateways a quarter of their throughput.
PEER_COMMANDS = {
    "smg": "smg launch --policy cache_aware --log-level warn",
    "sglang": "python -m sglang_router.launch_router --policy cache_aware --log-level warn",
    # Round-robin is vllm-router's fastest mode: its cache-aware policy calls a worker to tokenize each prompt.
    "vllm": "vllm-router --policy round_robin --log-level warning",
}
DYNAMO_TOKENIZERS = {"dynamo": "default", "dynamo-fastokens": "fastokens"}
# Aliases of --max-num-seqs and --max-num-batched-tokens that older baseline binaries also accept.
BATCH_FLAGS = ["--max-num-seqs", 512, "--max-num-batched-tokens", 65536]


@contextlib.contextmanager
def pinned_to(core):
    """Pins the processes started inside the block to one core."""
    previous = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, previous)


class Gateway(NamedTuple):
    name: str
    pid: int
    address: str
    model: str
    # Processes between the gateway and the engines.
    worker_pids: tuple = ()

    def rss_mb(self):
        pages = sum(int(text.split()[1]) for text in read_process_tree(self.pid, "statm"))
        return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


def start_process(command, core, cleanup, **options):
    with pinned_to(core):
        process = subprocess.Popen(list(map(str, command)), **options)
    cleanup.callback(terminate, process, 10)
    return process


def start_mock_server(args, cleanup, core=1):
    address = f"127.0.0.1:{free_port()}"
    process = start_process([args.load, "serve", address, "--step-ms", args.step_ms], core, cleanup)
    return Gateway("floor", process.pid, address, "mock")


def start_starling(name, binary, args, cleanup):
    cluster = cleanup.enter_context(Cluster(binary, "--model", args.model, *BATCH_FLAGS))
    timing = cluster.directory / "timing.toml"
    timing.write_text(
        f"[curve.terms]\nstep_ms = {float(args.step_ms)}\n"
        "prefill_token_ms = 0.0\nattention_million_ms = 0.0\ndecode_sequence_ms = 0.0\ncontext_token_ms = 0.0\n"
    )
    with pinned_to(0):
        node = cluster.add_gateway()
    worker_pids = []
    with pinned_to(1):
        for index in range(NUM_WORKERS):
            if name == "starling-http":
                url = f"http://{start_mock_server(args, cleanup).address}"
                worker = cluster.add_worker(f"worker-{index}", "--engine", "vllm", "--engine-url", url)
                worker_pids.append(worker.process.pid)
            else:
                cluster.add_worker(f"worker-{index}", "--engine", "simulated", "--timing", timing)
    cluster.wait_ready(NUM_WORKERS)
    return Gateway(name, node.process.pid, node.http, cluster.model, tuple(worker_pids))


def start_proxy(name, port, log, args, cleanup):
    command = f"{PEER_COMMANDS[name]} --host 127.0.0.1 --port {port} --prometheus-port {free_port()}".split()
    command[0] = args.peers / name / "bin" / command[0]
    command += ["--worker-urls", *(f"http://{start_mock_server(args, cleanup).address}" for _ in range(NUM_WORKERS))]
    return start_process(command, 0, cleanup, stdout=log, stderr=log)


def start_dynamo(name, port, log, args, cleanup):
    directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    options = {"stdout": log, "stderr": log, "env": os.environ | {"DYN_FILE_KV": str(directory), "DYN_LOG": "warn"}}
    python = args.peers / "dynamo/bin/python"
    timing = {"type": "fixed", "prefill_ms": 0.0, "decode_ms": float(args.step_ms)}
    engine = {"timing_model": timing, "max_num_seqs": 512, "max_num_batched_tokens": 65536}
    (directory / "engine.json").write_text(json.dumps({"engine": engine}))
    mocker = [python, "-m", "dynamo.mocker", "--discovery-backend", "file", "--num-workers", NUM_WORKERS]
    mocker += ["--model-path", run(args.binary, "fetch", args.model).strip(), "--model-name", "mock"]
    start_process([*mocker, "--extra-engine-args", directory / "engine.json"], 1, cleanup, **options)
    frontend = [python, "-m", "dynamo.frontend", "--discovery-backend", "file", "--router-mode", "kv"]
    frontend += ["--http-host", "127.0.0.1", "--http-port", port, "--tokenizer", DYNAMO_TOKENIZERS[name]]
    return start_process(frontend, 0, cleanup, **options)


def start_gateway(name, args, cleanup):
    if name in ("starling", "starling-http"):
        return start_starling(name, args.binary, args, cleanup)
    if name == "floor":
        return start_mock_server(args, cleanup, core=0)
    if name not in PEER_COMMANDS | DYNAMO_TOKENIZERS:
        raise SystemExit(f"unknown gateway {name!r}; see --help")
    port = free_port()
    log = cleanup.enter_context(tempfile.TemporaryFile("w+"))
    process = (start_dynamo if name in DYNAMO_TOKENIZERS else start_proxy)(name, port, log, args, cleanup)
    gateway = Gateway(name, process.pid, f"127.0.0.1:{port}", "mock")

    def is_serving():
        if process.poll() is not None:
            log.seek(0)
            raise SystemExit(f"{name} exited: {log.read()[-2000:]}")
        return send_load(args, gateway, "--words 5 --connections 1 --requests 8")["requests"] == 8

    wait_for(name, is_serving, timeout=120, interval=0.2)
    return gateway


def send_load(args, gateway, flags):
    corpus = ROOT / "ARCHITECTURE.md"
    with pinned_to(1):
        return run_json(args.load, "load", gateway.address, "--model", gateway.model, "--text", corpus, *flags.split())


def measure(args, gateway, case):
    """Warms up a gateway and measures one round."""

    def load_for(flags):
        seed = 7 if "--distinct" in CASES[case] else time.monotonic_ns()
        return send_load(args, gateway, f"{flags} --seed {seed}")

    flags = CASES[case].format(streams=args.streams)
    load_for(f"{flags} --seconds 0.5".replace(f"--tokens {STREAM_TOKENS}", "--tokens 8"))
    gateway_before, workers_before = cpu_seconds([gateway.pid]), cpu_seconds(gateway.worker_pids)
    result = load_for(f"{flags} --seconds {args.seconds}")
    gateway_seconds = cpu_seconds([gateway.pid]) - gateway_before
    worker_seconds = cpu_seconds(gateway.worker_pids) - workers_before
    # A gateway may merge the tokens that arrive together into one event.
    min_events = STREAM_TOKENS / 2 if case in STREAM_CASES else int("--stream" in flags)
    if result["failed"] or result["events_per_request"] < min_events:
        raise SystemExit(f"{gateway.name} failed case {case}: {result}")
    return result | {
        "cpu_ms": gateway_seconds * 1e3 / result["requests"],
        "worker_cpu_ms": worker_seconds * 1e3 / result["requests"],
    }


def report(name, case, rounds, baseline):
    """Prints the medians over rounds, with the median of the per-round ratios to the baseline if there is one."""

    def median(key, spec, scale=1):
        cell = format(statistics.median(result[key] for result in rounds) * scale, spec)
        if baseline and baseline is not rounds and all(old[key] for old in baseline):
            cell += f" ({statistics.median(new[key] / old[key] for new, old in zip(rounds, baseline)):.2f}x)"
        return cell

    def latency(key):
        return " / ".join(f"{statistics.median(result[key][index] for result in rounds):.2f}" for index in (0, 1))

    throughput = [median("requests_s", ",.0f"), median("tokens_s", ",.0f")]
    cpu = [median("cpu_ms", ".3f")]
    for key in ("cpu_ms", "worker_cpu_ms"):
        cpu.append(median(key, ".2f", 1e3 / STREAM_TOKENS) if case in STREAM_CASES and rounds[0][key] else "-")
    print_row(case, name, *throughput, latency("ttfb_ms"), latency("latency_ms"), *cpu)


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--gateways", default="starling")
    parser.add_argument("--baseline", help="a second Starling binary; results include ratios to it")
    parser.add_argument("--cases", default=",".join(case for case in CASES if case != "paced"))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4)
    parser.add_argument("--step-ms", type=int, default=0, help="duration of an engine step")
    parser.add_argument("--streams", type=int, default=1000, help="concurrent streams of the `paced` case")
    parser.add_argument("--memory", action="store_true", help="also measure RSS after 100,000 unique 10 kB prompts")
    parser.add_argument("--peers", type=Path, default=ROOT / ".venv", metavar="DIR")
    parser.add_argument("--load", default=RELEASE / "http-load", help="load generator binary")
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "gateways")

    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))

    with contextlib.ExitStack() as cleanup:
        gateways = [start_gateway(name, args, cleanup) for name in args.gateways.split(",")]
        if args.baseline:
            gateways.append(start_starling("baseline", args.baseline, args, cleanup))

        latencies = ["first byte ms p50 / p99", "total ms p50 / p99"]
        cpu = ["CPU ms/request", "CPU µs/token", "workers' CPU µs/token"]
        print_header("case", "gateway", "requests/s", "tokens/s", *latencies, *cpu)
        for case in filter(None, args.cases.split(",")):
            results = {gateway.name: [] for gateway in gateways}
            for _ in range(args.rounds):
                for gateway in gateways:
                    results[gateway.name].append(measure(args, gateway, case))
            for name, rounds in results.items():
                report(name, case, rounds, results.get("baseline"))

        if args.memory:
            print_header("gateway", "RSS MB before", "RSS MB after 100,000 prompts")
            for gateway in gateways:
                before = gateway.rss_mb()
                send_load(args, gateway, "--words 1500 --tokens 1 --requests 100000 --seconds 3600")
                print_row(gateway.name, f"{before:,.0f}", f"{gateway.rss_mb():,.0f}")

    recorder.save()


if __name__ == "__main__":
    main()
