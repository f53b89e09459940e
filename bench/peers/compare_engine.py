"""Compares the CPU engine with llama.cpp on one GGUF file, in interleaved rounds. Needs `pip install xllamacpp`."""

import json
import statistics
import sys

from harness import RELEASE, argument_parser, print_header, print_row, run, run_json
from peers import llama_cpp


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--model", required=True)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--activations", choices=["int8", "int16"], default="int16")
    parser.add_argument("--only", default=llama_cpp.CASES)
    args = parser.parse_args()
    flags = ["--model", args.model, "--threads", args.threads, "--only", args.only]
    starling_runs = []
    peer_runs = []
    for _ in range(args.rounds):
        output = run(RELEASE / "microbench", "engine", "--json", "--runs", 1, "--activations", args.activations, *flags)
        report = json.loads(output)
        starling_runs.append({result["name"]: result["value"] for result in report["measurements"]})
        peer_runs.append(run_json(sys.executable, "-m", "peers.llama_cpp", "speed", "--repeat", 1, *flags))
    print(json.dumps(report["setting"] | {"activations": args.activations}))
    print_header(f"tokens/s, median of {args.rounds}", "Starling", "llama.cpp", "ratio")
    for case in args.only.split(","):
        starling = statistics.median(result[case] for result in starling_runs)
        peer = statistics.median(result[case] for result in peer_runs)
        print_row(case, f"{starling:.1f}", f"{peer:.1f}", f"{starling / peer:.2f}")


if __name__ == "__main__":
    main()
