"""Compares the time of KV transfers between two processes with NIXL's, in interleaved rounds.

Only Starling verifies a checksum of each page, and only its `tcp` is encrypted.
bench/transfer/src/main.rs describes which parts of a transfer are timed.
"""

from __future__ import annotations

import itertools
import statistics
from pathlib import Path

import environments
import records
from harness import (
    RELEASE,
    argument_parser,
    json_lines,
    median_ratio,
    names,
    print_header,
    print_machine,
    print_row,
    run,
)

NIXL_PROGRAM = Path(__file__).with_name("nixl_transfer.py")
# PAGE_BYTES,PAGES,REPEATS
WORKLOADS = {
    "2,000 × 16 KiB": "16384,2000,15",
    "64 KiB": "65536,1,200",
    "1 MiB": "1048576,1,50",
    "64 MiB": "67108864,1,9",
}
# NIXL's counterpart of each transport.
TRANSPORTS = {"shm": "shm", "tcp": "tcp", "tcp-plaintext": "tcp"}
# UCX needs TCP beside shared memory, to connect and to detect a peer's failure.
UCX_TRANSPORTS = {"shm": "sm,tcp", "tcp": "tcp"}
NIXL_MODES = {"progress thread": [], "polling": ["--poll"]}

# The milliseconds of each workload, in each round.
Rounds = list[list[float]]


def nixl_name(transport: str, mode: str) -> str:
    return f"NIXL {transport}, {mode}"


def build_commands(binary: Path, transports: list[str]) -> dict[str, list[object]]:
    python = environments.install("nixl", "--no-deps")
    commands: dict[str, list[object]] = {"memcpy": [binary, "memcpy"]}
    for transport in transports:
        commands[transport] = [binary, transport]
        counterpart = TRANSPORTS[transport]
        env = ["env", f"UCX_TLS={UCX_TRANSPORTS[counterpart]}", "UCX_NET_DEVICES=lo"]
        for mode, flags in NIXL_MODES.items():
            commands[nixl_name(counterpart, mode)] = [*env, python, NIXL_PROGRAM, *flags]
    return commands


def print_ratios(transport: str, results: dict[str, Rounds]) -> None:
    """Compares each workload with NIXL's faster mode for it."""
    modes = [results[nixl_name(TRANSPORTS[transport], mode)] for mode in NIXL_MODES]
    workloads = zip(
        *(zip(*rounds, strict=True) for rounds in (results[transport], *modes)), strict=True
    )
    ratios = (median_ratio(own, min(nixl, key=statistics.median)) for own, *nixl in workloads)
    print_row(transport, *ratios)


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--binary", type=Path, default=RELEASE / "transfer")
    parser.add_argument("--transports", type=names(TRANSPORTS), default=list(TRANSPORTS))
    parser.add_argument("--rounds", type=int, default=3)
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "compare-transfer")
    commands = build_commands(args.binary, args.transports)

    print_machine()
    results: dict[str, Rounds] = {name: [] for name in commands}
    for _, name in itertools.product(range(args.rounds), commands):
        lines = json_lines(run(*commands[name], *WORKLOADS.values(), timeout=300))
        results[name].append([statistics.median(line["ms"]) for line in lines])

    print_header("Transport", *(f"{workload}, ms" for workload in WORKLOADS))
    for name, rounds in results.items():
        print_row(name, *(round(statistics.median(ms), 3) for ms in zip(*rounds, strict=True)))

    print_header("Time against NIXL", *WORKLOADS)
    for transport in args.transports:
        print_ratios(transport, results)
    recorder.save()


if __name__ == "__main__":
    main()
