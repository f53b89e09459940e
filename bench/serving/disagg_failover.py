"""Checks disaggregated serving in one process, across two nodes, and while the prefill node is killed or stopped.

Prints the TTFT of each configuration. Exits with 1 if an output differs from that of an aggregated worker, a request
is not disaggregated or a transfer lease leaks.
"""

import signal
import statistics
import sys
import threading

from harness import REMOTE_PREFILLS, Cluster, count_equal, print_machine, serving_parser

OPEN_LEASES = "starling_transfer_leases_open"
# Signals for the prefill node, with their delay in seconds from the start of the request.
FAULTS = [(signal.SIGKILL, delay) for delay in (0.15, 0.35, 0.55, 0.75)] + [
    (signal.SIGSTOP, delay) for delay in (0.3, 0.6)
]


def complete(cluster, index):
    """Sends a chat prompt of about 620 tokens."""
    adjectives = enumerate(["red", "old", "shy", "odd", "big", "sad"] * 7, index * 7)
    story = " ".join(f"The {word} fox number {number} sees the river and counts stones." for number, word in adjectives)
    message = {"role": "user", "content": f"Story number {index}. {story} What does the fox do?"}
    return cluster.complete([message], 24, ignore_eos=False)


def measure(cluster, name, num_prompts):
    streams = [complete(cluster, index) for index in range(num_prompts)]
    print(f"{name}: TTFT p50 {statistics.median(stream.ttft_ms for stream in streams):.0f} ms", flush=True)
    return [stream.text for stream in streams]


def check_disaggregated(cluster, name, expected):
    identical = count_equal(measure(cluster, name, len(expected)), expected)
    disaggregated = cluster.metric(REMOTE_PREFILLS)
    print(f"  {identical} of {len(expected)} outputs identical, {disaggregated:.0f} disaggregated")
    cluster.wait_for_zero(OPEN_LEASES)
    return identical == disaggregated == len(expected)


def check_faults(cluster, expected):
    passed = True
    for index, (fault, delay) in enumerate(FAULTS[: len(expected)]):
        name = f"prefill{index}"
        node = cluster.add_worker(name, "--worker-role", "prefill")
        cluster.wait_ready(1, name)
        timer = threading.Timer(delay, node.process.send_signal, [fault])
        timer.start()
        stream = complete(cluster, index)
        timer.join()
        cluster.kill(name)
        identical = stream.text == expected[index]
        passed &= identical
        print(f"{fault.name} after {delay} s: TTFT {stream.ttft_ms:.0f} ms, identical output: {identical}", flush=True)
    cluster.wait_for_zero(OPEN_LEASES)
    return passed


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--prompts", type=int, default=20)
    args = parser.parse_args()
    print_machine()
    with Cluster(args.binary, "--model", args.model) as cluster:
        cluster.add_worker("single")
        cluster.wait_ready(1)
        expected = measure(cluster, "aggregated", args.prompts)
    with Cluster(args.binary) as cluster:
        node = cluster.add_node("single", "--model", args.model, "--workers", 2)
        cluster.wait_ready(2)
        node.cli("workers", "role", "single/0", "prefill")
        node.cli("workers", "role", "single/1", "decode")
        passed = check_disaggregated(cluster, "disaggregated, one process", expected)
    with Cluster(args.binary, "--model", args.model) as cluster:
        cluster.add_worker("decode", "--worker-role", "decode")
        cluster.add_worker("prefill", "--worker-role", "prefill")
        cluster.wait_ready(2)
        passed &= check_disaggregated(cluster, "disaggregated, two nodes", expected)
    with Cluster(args.binary, "--model", args.model) as cluster:
        cluster.add_worker("decode", "--worker-role", "decode")
        passed &= check_faults(cluster, expected)
    sys.exit(not passed)


if __name__ == "__main__":
    main()
