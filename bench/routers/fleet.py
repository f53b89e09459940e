"""Measures one router process against fleets of emulated workers.

Each worker caches 15 million tokens, one million of them on its device. It has 40 agents, which each send 100,000
tokens every 50 s. The emulation needs a core of its own.
"""

import records
from harness import RELEASE, argument_parser, integers, print_header, print_machine, print_row, run_json


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--binary", default=RELEASE / "starling")
    parser.add_argument("--workers", type=integers, default=[10, 100, 1000])
    parser.add_argument("--secs", type=int, default=100, help="duration of each measurement")
    records.add_json_flag(parser)
    args = parser.parse_args()
    recorder = records.Recorder(args.json, "fleet")

    print_machine()
    print_header(
        "Workers",
        "Turns",
        "Cores",
        "Peak memory, MiB",
        "Bytes per cached token",
        "Time to ready, s",
        "Routing p50/p99, ms",
        "Predictions within 2%",
        "Turns that find their cache",
    )
    for workers in args.workers:
        flags = ["--binary", args.binary, "--workers", workers, "--secs", args.secs]
        result = run_json(RELEASE / "fleet", *flags)
        if result["failed"]:
            raise SystemExit(f"{result['failed']} turns failed: {result['first_error']}")

        print_row(
            workers,
            result["turns"],
            round(result["cores"], 2),
            result["peak_bytes"] >> 20,
            round(result["peak_bytes"] / result["cached_tokens"], 2),
            round(result["ready_secs"], 1),
            f"{result['p50_us'] / 1e3:.1f}/{result['p99_us'] / 1e3:.1f}",
            f"{result['within_2_percent']:.1%}",
            f"{result['hits']:.1%}",
        )

    recorder.save()


if __name__ == "__main__":
    main()
