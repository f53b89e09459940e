"""Runs the `mesh_` and `benchmark_` system tests with full-length faults and compares them with the targets.

Freezes and partitions last 60 s, one-way partitions 300 s. Needs root, iproute2 and /dev/net/tun.
"""

import collections
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from harness import RELEASE, ROOT, argument_parser, json_lines, print_header, print_row, run

TEST_TIMEOUT_S = 900
# `peer_process` is the child process of another test.
TEST_PATTERN = r"^(mesh_\w+::(?!peer_process)\w+|\w+::benchmark_\w+): test$"


def build_tests():
    output = run(*"cargo test --locked -p starling --test system --no-run --message-format=json".split(), cwd=ROOT)
    artifacts = [message for message in json_lines(output) if message.get("executable")]
    return next(artifact["executable"] for artifact in artifacts if artifact["target"]["name"] == "system")


def run_test(executable, name, env):
    """Returns the failure message, or None if the test passed."""
    command = [executable, "--exact", name, "--include-ignored", "--nocapture"]
    try:
        subprocess.check_output(command, env=env, cwd=ROOT, stderr=subprocess.STDOUT, timeout=TEST_TIMEOUT_S)
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        output = (error.output or b"").decode(errors="replace")
        with tempfile.NamedTemporaryFile("w", prefix="starling-network-faults-", suffix=".log", delete=False) as log:
            log.write(output)
        panic = re.search(r"panicked at .*\n(.*)", output)
        return f"{panic[1] if panic else error} (see {log.name})"
    return None


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--binary", type=Path, default=RELEASE / "starling")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default="", help="run only tests whose name contains this text")
    parser.add_argument("--short", action="store_true", help="use short faults and evenly spaced packet loss")
    parser.add_argument("--json", type=Path, help="write measurements and failures to this file")
    args = parser.parse_args()

    if os.geteuid() != 0:
        sys.exit("network namespaces require root")
    executable = build_tests()
    tests = re.findall(TEST_PATTERN, run(executable, "--list", "--include-ignored"), re.MULTILINE)

    measurements = collections.defaultdict(list)
    failures = []
    with tempfile.NamedTemporaryFile("r") as results:
        env = os.environ | {
            "STARLING_MEASUREMENTS": results.name,
            "STARLING_LONG": "0" if args.short else "1",
            "STARLING_TEST_BINARY": str(args.binary.resolve()),
        }
        for name in [name for name in tests if args.only in name] * args.rounds:
            start = time.perf_counter()
            error = run_test(executable, name, env)
            print(f"{'FAILED' if error else 'ok':6} {time.perf_counter() - start:7.1f} s  {name}", flush=True)
            if error:
                failures.append({"test": name, "error": error})
        for sample in json_lines(results.read()):
            measurements[sample["name"]].append(sample)

    passed = not failures
    print_header("measurement", "runs", "median", "worst", "target", "result")
    for name, samples in measurements.items():
        values = [sample["value"] for sample in samples]
        met = all(sample["ok"] for sample in samples)
        passed &= met
        summary = [len(values), f"{statistics.median(values):.2f}", f"{max(values):.2f}"]
        print_row(name, *summary, samples[0]["target"], "met" if met else "**missed**")

    for failure in failures:
        print(f"failed: {failure['test']}: {failure['error']}")
    if args.json:
        args.json.write_text(json.dumps({"measurements": measurements, "failures": failures}, indent=1) + "\n")
    sys.exit(not passed)


if __name__ == "__main__":
    main()
