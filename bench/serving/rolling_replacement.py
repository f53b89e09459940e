"""Measures the prefix cache hit rate of agent sessions while every worker is replaced in turn.

Each worker is a process with a simulated engine. Clients run one session after another: a shared system prompt, a
context of their own, and turns that each add a little after a pause. Target: within 5 points of the steady hit rate.
`--baseline` repeats the run with another binary.
"""

import random
import threading
import time

from harness import Cluster, print_header, print_row, scrape, serving_parser

NUM_SYSTEM_PROMPTS = 4
SYSTEM_TOKENS = 2_000
CONTEXT_TOKENS = (3_000, 12_000)
TURN_TOKENS = (100, 500)
NUM_TURNS = (10, 40)
MEAN_PAUSE_SECONDS = 1.5


def random_text(num_tokens, rng):
    """The simulated engine has one token per byte."""
    return rng.randbytes(num_tokens // 2).hex()


class Agents:
    """Clients that record (end time, prompt tokens, cached tokens) for every turn."""

    def __init__(self, cluster, num_clients, seed):
        self.cluster = cluster
        self.turns = []
        self.errors = []
        self.stopping = threading.Event()
        rngs = [random.Random(f"{seed}-{index}") for index in range(num_clients)]
        self.threads = [threading.Thread(target=self.run_client, args=(rng,), daemon=True) for rng in rngs]
        for thread in self.threads:
            thread.start()

    def run_client(self, rng):
        while not self.stopping.is_set():
            prompt = random_text(SYSTEM_TOKENS, random.Random(rng.randrange(NUM_SYSTEM_PROMPTS)))
            prompt += random_text(rng.randint(*CONTEXT_TOKENS), rng)
            for _ in range(rng.randint(*NUM_TURNS)):
                if self.stopping.wait(rng.expovariate(1 / MEAN_PAUSE_SECONDS)):
                    return
                prompt += random_text(rng.randint(*TURN_TOKENS), rng)
                self.send(prompt, rng.randint(10, 60))

    def send(self, prompt, max_tokens):
        try:
            stream = self.cluster.complete(prompt, max_tokens)
            self.turns.append((time.monotonic(), stream.usage["prompt_tokens"], stream.cached_tokens))
        except (OSError, KeyError) as error:
            self.errors.append(error)

    def hit_rate(self, start, end):
        turns = [turn for turn in self.turns if start <= turn[0] < end]
        return sum(turn[2] for turn in turns) / sum(turn[1] for turn in turns)

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join()


def measure(binary, args, seed):
    """Returns the steady hit rate, that during the replacement, the errors and each final worker's share of the output."""
    with Cluster(binary, "--engine", "simulated", "--kv-cache-memory-mib", args.kv_mib) as cluster:
        cluster.add_gateway()
        for index in range(args.workers):
            cluster.add_worker(f"old{index}")
        cluster.wait_ready(args.workers, "old")

        agents = Agents(cluster, args.clients, seed)
        time.sleep(args.seconds / 2)
        steady_start = time.monotonic()
        time.sleep(args.seconds)

        rollout_start = time.monotonic()
        for index in range(args.workers):
            if args.no_surge:
                cluster.stop(f"old{index}")
            cluster.add_worker(f"new{index}")
            cluster.wait_ready(index + 1, "new")
            if not args.no_surge:
                cluster.stop(f"old{index}")
            time.sleep(args.interval)
        rollout_end = time.monotonic()

        nodes = [cluster.nodes[f"new{index}"] for index in range(args.workers)]
        before = [generated_tokens(node) for node in nodes]
        time.sleep(args.seconds / 4)
        generated = [generated_tokens(node) - count for node, count in zip(nodes, before)]
        agents.stop()

    shares = [count / sum(generated) for count in generated]
    return agents.hit_rate(steady_start, rollout_start), agents.hit_rate(rollout_start, rollout_end), agents.errors, shares


def generated_tokens(node):
    return sum(scrape(node.url, "starling_worker_tokens_generated_total").values())


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--baseline", help="another binary to compare with")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--clients", type=int, default=48)
    parser.add_argument("--kv-mib", type=int, default=1_024, help="per worker; each MiB holds 256 tokens")
    parser.add_argument("--seconds", type=float, default=20, help="duration of the steady state")
    parser.add_argument("--interval", type=float, default=2, help="seconds between two replacements")
    parser.add_argument("--no-surge", action="store_true", help="stop each worker before its replacement starts")
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args()

    print_header("Binary", "Seed", "Steady hit rate", "During replacement", "Failed", "Output per worker afterwards")
    for seed in range(args.seeds):
        for name, binary in {"current": args.binary, "baseline": args.baseline}.items():
            if binary:
                steady, rolling, errors, shares = measure(binary, args, seed)
                shares = " ".join(f"{share:.0%}" for share in shares)
                print_row(name, seed, f"{steady:.3f}", f"{rolling:.3f}", len(errors), shares)


if __name__ == "__main__":
    main()
