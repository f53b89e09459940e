"""Compares the KV transports with memcpy, raw TCP, raw UCX, NIXL and Mooncake, in interleaved rounds.

  python3 -m venv VENV
  VENV/bin/pip install numpy nixl-cu12 libucx-cu12 mooncake-transfer-engine-non-cuda
  bench/run.py compare-transfer --peers-python VENV/bin/python

The workloads are 2,000 pages of 16 KiB scattered over 256 MiB, and single blocks of 64 KiB, 1 MiB and 64 MiB. Each cell
is the median of the per-round medians. Only Starling verifies a checksum (xxh3) of each page, and only its
`tcp` transport is encrypted (TLS 1.3); `tcp-plaintext` is the same transport without TLS.
bench/transfer/src/main.rs says which parts of a transfer are timed.
"""

import collections
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import records
from harness import RELEASE, argument_parser, json_lines, print_header, print_machine, print_row, run

PEERS = Path(__file__).resolve().parent / "transfer"
# LABEL=PAGE_BYTES,PAGES,REPEATS. Must match bench/transfer/src/workloads.rs.
WORKLOADS = ["pages=16384,2000,9", "64k=65536,1,200", "1m=1048576,1,50", "64m=67108864,1,7"]
# Transport, baseline, and the maximum ratio of their times on the scattered pages.
TARGETS = [
    ("shm", "NIXL", 0.5),
    ("shm", "memcpy", 1.11),
    ("ucx", "raw UCX", 1.11),
    ("tcp", "NIXL tcp", 1),
    ("tcp", "Mooncake", 1),
    ("tcp", "tcp-plaintext", None),
    ("tcp-plaintext", "NIXL tcp", 1),
    ("tcp-plaintext", "raw tcp", None),
]


def try_run(*command, timeout=180):
    """Returns the JSON lines of a command. A failure is reported but does not end the comparison."""
    env = os.environ | {"UCX_LOG_LEVEL": "error", "GLOG_minloglevel": "2"}
    try:
        return json_lines(run(*command, env=env, timeout=timeout))
    except subprocess.SubprocessError as error:
        print(f"# {error}", file=sys.stderr)
        return json_lines(error.output) if isinstance(error, subprocess.CalledProcessError) else []


def raw_ucx_commands(python, directory):
    """Builds the UCX baseline against the libucx wheel."""
    binary = Path(directory, "ucx_peer")
    try:
        wheel = Path(run(python, "-c", "import importlib.util as u; print(u.find_spec('libucx').origin)")).parent
        run("cc", "-O2", PEERS / "ucx_peer.c", f"-I{wheel}/include", f"-L{wheel}/lib", "-lucp", "-lucs", "-o", binary)
    except subprocess.CalledProcessError as error:
        print(f"# skipping raw UCX: {error}", file=sys.stderr)
        return []
    env = ["env", f"LD_LIBRARY_PATH={wheel}/lib", f"UCX_MODULE_DIR={wheel}/lib/ucx"]
    return [[*env, f"UCX_TLS={tls}", binary, f"raw UCX {tls}"] for tls in ("posix", "posix,cma", "tcp")]


def peer_commands(python, directory):
    nixl = [python, PEERS / "nixl_peer.py"]
    commands = [
        *raw_ucx_commands(python, directory),
        [*nixl, "--progress", "NIXL"],
        [*nixl, "NIXL, no progress thread"],
        ["env", "UCX_TLS=tcp", *nixl, "--progress", "NIXL tcp"],
        ["env", "UCX_TLS=tcp", *nixl, "--polling", "NIXL tcp, target polls"],
        [python, PEERS / "mooncake_peer.py", "Mooncake tcp"],
    ]
    return [command + WORKLOADS for command in commands]


def report_transfers(results):
    batch_ms = {}
    print_header("transport", "", "2,000 x 16 KiB, ms (range)", "GB/s", "64 KiB, µs", "1 MiB, ms", "64 MiB, ms", "GB/s")
    for key, rounds in results.items():
        if len(rounds) < len(WORKLOADS):
            print_row(*key, "failed")
            continue
        ms = {label: statistics.median(values) for label, values in rounds.items()}
        batch_ms[key] = ms["pages"]
        print_row(
            *key,
            f"{ms['pages']:.2f} ({min(rounds['pages']):.2f} to {max(rounds['pages']):.2f})",
            f"{2000 * (16 << 10) / ms['pages'] / 1e6:.2f}",
            f"{ms['64k'] * 1e3:.0f}",
            f"{ms['1m']:.3f}",
            f"{ms['64m']:.1f}",
            f"{(64 << 20) / ms['64m'] / 1e6:.2f}",
        )

    print_header("transport", "baseline", "baseline ms", "ratio", "target")
    for transport, baseline, target in TARGETS:
        # Use a peer's fastest variant, but for memcpy the shared mapping that the transports also use.
        variants = [ms for (name, _), ms in batch_ms.items() if name.startswith(baseline)]
        best = batch_ms.get((baseline, "copy"), min(variants, default=None))
        ms = batch_ms.get((transport, "pull"))
        if best and ms:
            print_row(transport, baseline, f"{best:.2f}", f"{ms / best:.2f}", target or "")


def report_faults(binary, runs):
    print_header("transport", "peer", "runs", "median detection ms", "worst ms", "errors")
    for row in try_run(binary, "faults", runs, timeout=600):
        fault = row["fault"] + ("" if row["fault"] == "killed" else " (time past the deadline)")
        summary = [len(row["ms"]), f"{statistics.median(row['ms']):.1f}", f"{max(row['ms']):.1f}"]
        print_row(row["transport"], fault, *summary, ", ".join(row["outcomes"]))
    print_header("transport", "CPU of an idle session")
    for row in try_run(binary, "idle", 10):
        print_row(row["transport"], ", ".join(f"{side} {usage:.3%}" for side, usage in row["idle"].items()))


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--starling", default=RELEASE / "transfer")
    parser.add_argument("--peers-python", default=os.environ.get("STARLING_BENCH_PEERS_PYTHON"))
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--runs", type=int, default=10, help="repetitions of each fault")
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "compare-transfer")
    print_machine()
    results = collections.defaultdict(lambda: collections.defaultdict(list))
    with tempfile.TemporaryDirectory() as directory:
        commands = [[args.starling, "baselines"], [args.starling, "transports"]]
        if args.peers_python:
            commands += peer_commands(args.peers_python, directory)
        for index in range(args.rounds):
            for command in commands:
                for row in try_run(*command):
                    results[row["transport"], row["direction"]][row["load"]].append(statistics.median(row["ms"]))
            print(f"# round {index + 1}, load {os.getloadavg()[0]:.1f}", file=sys.stderr)
    report_transfers(results)
    report_faults(args.starling, args.runs)

    recorder.save()


if __name__ == "__main__":
    main()
