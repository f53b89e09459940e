"""Compares time to first token (TTFT) and inter-token latency (ITL) of aggregated and disaggregated serving.

TTFT is measured on idle workers. ITL is measured on running streams while a long prompt is prefilled. ITL grows with
context length, so each prefill is compared with the seconds just before and after it. The control prefills on an
unrelated node, which isolates hardware contention from transfer cost. Each worker uses one thread.

Target: disaggregated TTFT <= aggregated TTFT + 1.3 * KV bytes / bandwidth + 5 ms.
"""

import collections
import contextlib
import math
import os
import signal
import statistics
import sys
import time
from pathlib import Path
from typing import NamedTuple

from harness import REMOTE_PREFILLS, Cluster, count_equal, percentile, random_prompt, serving_parser, wait_for

TRANSFER_BYTES = "starling_transfer_bytes_total"
TRANSFER_RATE = "starling_transfer_bytes_per_second"


class Measurement(NamedTuple):
    ttft_ms: float
    outputs: list
    bytes_per_prompt: float
    bytes_per_second: float
    itl_ratio: float


def read_schedstats(pids):
    """Returns scheduler counters keyed by (thread name, counter name)."""
    counters = collections.Counter()
    for name, pid in pids.items():
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):
                thread = f"{name} {(task / 'comm').read_text().strip()}"
                for field, value in zip(("run_ns", "wait_ns", "slices"), (task / "schedstat").read_text().split()):
                    counters[thread, field] += int(value)
    return counters


def system_cpu_seconds():
    fields = Path("/proc/stat").read_text().split()
    return sum(int(fields[index]) for index in (1, 2, 3, 6, 7)) / os.sysconf("SC_CLK_TCK")


class ItlRecorder:
    """Accumulates ITL samples and CPU usage over several time windows."""

    def __init__(self, streams, pids):
        self.streams = streams
        self.pids = pids
        self.samples_ms = []
        self.window_means = []
        self.seconds = 0.0
        self.system_cpu = 0.0
        self.schedstats = collections.Counter()

    @contextlib.contextmanager
    def window(self):
        self.schedstats.subtract(read_schedstats(self.pids))
        cpu_before = system_cpu_seconds()
        start = time.perf_counter()
        yield
        end = time.perf_counter()
        self.schedstats.update(read_schedstats(self.pids))
        self.system_cpu += system_cpu_seconds() - cpu_before
        self.seconds += end - start
        samples = [1e3 * (b - a) for stream in self.streams for a, b in stream.intervals() if start <= a and b <= end]
        self.samples_ms += samples
        self.window_means.append(statistics.mean(samples))

    def report(self, label, per_thread):
        rates = {key: value / self.seconds for key, value in self.schedstats.most_common()}
        usage = {thread: rate / 1e9 for (thread, field), rate in rates.items() if field == "run_ns"}
        print(
            f"  ITL {label}, ms: mean {statistics.mean(self.samples_ms):.2f}, "
            f"p50 {statistics.median(self.samples_ms):.2f}, p99 {percentile(self.samples_ms, 0.99):.1f}, "
            f"max {max(self.samples_ms):.1f} ({len(self.samples_ms)} samples); "
            f"other processes used {self.system_cpu / self.seconds - sum(usage.values()):.0%} of a core"
        )
        for thread, share in usage.items():
            if per_thread and share > 0.001:
                waiting = rates[thread, "wait_ns"] / 1e9
                print(f"    {thread:24} CPU {share:.1%}, waiting {waiting:.1%}, {rates[thread, 'slices']:.0f} slices/s")


def measure_itl(args, cluster, prefill_cluster):
    """Returns the mean ratio of ITL during a prefill to ITL without one."""
    streams = [cluster.stream(random_prompt(60, 200 + seed), 1500).read_in_background() for seed in range(args.streams)]
    wait_for("decoding", lambda: all(len(stream.chunk_times) >= 20 for stream in streams))

    pids = {name: node.process.pid for name, node in (cluster.nodes | prefill_cluster.nodes).items()}
    pids["client"] = os.getpid()
    baseline = ItlRecorder(streams, pids)
    loaded = ItlRecorder(streams, pids)
    ratios = []

    for seed in range(args.prefills):
        with baseline.window():
            time.sleep(1)
        with loaded.window():
            prefill = prefill_cluster.complete(random_prompt(args.tokens, 300 + seed), 2)
        with baseline.window():
            time.sleep(1)
        ratios.append(loaded.window_means[-1] / statistics.mean(baseline.window_means[-2:]))
        print(f"  with {len(streams)} streams: TTFT {prefill.ttft_ms:.0f} ms, ITL ratio {ratios[-1]:.3f}", flush=True)

    if not all(stream.reader.is_alive() for stream in streams):
        print("  warning: the streams finished before the last prefill")
    for stream in streams:
        stream.cancel()

    baseline.report("without prefill", args.thread_stats)
    loaded.report("during prefill", args.thread_stats)
    return statistics.mean(ratios)


def measure(args, mode):
    flags = ["--model", args.model, "--threads", 1]
    with Cluster(args.binary, *flags) as cluster, Cluster(args.binary, *flags) as control:
        prefill_cluster = control if mode == "control" else cluster
        cluster.add_worker("decode", "--worker-role", "decode" if mode == "disaggregated" else "both")
        if mode == "disaggregated":
            cluster.add_worker("prefill", "--worker-role", "prefill")
        elif mode == "control":
            control.add_worker("control")
            control.wait_ready(1)
        cluster.wait_ready(len(cluster.nodes))
        for seed in range(4):
            cluster.complete(random_prompt(100, 50 + seed), 32)
        prefill_cluster.complete(random_prompt(300, 60), 4)

        bytes_before = cluster.metric(TRANSFER_BYTES)
        prefills_before = cluster.metric(REMOTE_PREFILLS)
        streams = [prefill_cluster.complete(random_prompt(args.tokens, 100 + seed), 16) for seed in range(args.prompts)]
        ttfts = [stream.ttft_ms for stream in streams]
        print(
            f"{mode}: TTFT p50 {statistics.median(ttfts):.0f} ms ({min(ttfts):.0f} to {max(ttfts):.0f}), "
            f"{cluster.metric(REMOTE_PREFILLS) - prefills_before:.0f} of {args.prompts} prefilled remotely"
        )
        return Measurement(
            ttft_ms=statistics.median(ttfts),
            outputs=[stream.text for stream in streams],
            bytes_per_prompt=(cluster.metric(TRANSFER_BYTES) - bytes_before) / args.prompts,
            bytes_per_second=cluster.metric(TRANSFER_RATE) or math.nan,
            itl_ratio=measure_itl(args, cluster, prefill_cluster),
        )


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    parser = serving_parser(__doc__)
    parser.add_argument("--tokens", type=int, default=1500, help="prompt length")
    parser.add_argument("--prompts", type=int, default=5, help="prompts in the TTFT measurement")
    parser.add_argument("--prefills", type=int, default=2, help="prompts in the ITL measurement")
    parser.add_argument("--streams", type=int, default=2)
    parser.add_argument("--thread-stats", action="store_true", help="print CPU and run-queue time per thread")
    parser.add_argument("--skip-aggregated", action="store_true")
    args = parser.parse_args()
    aggregated = None if args.skip_aggregated else measure(args, "aggregated")
    disagg = measure(args, "disaggregated")
    control = measure(args, "control")
    transfer_ms = 1e3 * disagg.bytes_per_prompt / disagg.bytes_per_second
    print(f"KV transfer: {disagg.bytes_per_prompt / 2**20:.1f} MiB at {disagg.bytes_per_second / 1e9:.2f} GB/s")
    if aggregated:
        print(f"TTFT: {disagg.ttft_ms:.0f} ms (target {aggregated.ttft_ms + 1.3 * transfer_ms + 5:.0f})")
        print(f"identical outputs: {count_equal(disagg.outputs, aggregated.outputs)} of {args.prompts}")
        print(f"ITL ratio: aggregated {aggregated.itl_ratio:.1f}")
    print(f"ITL ratio: disaggregated {disagg.itl_ratio:.3f}, control {control.itl_ratio:.3f}")


if __name__ == "__main__":
    main()
