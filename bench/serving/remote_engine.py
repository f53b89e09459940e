"""Runs Starling in front of two llama.cpp or vLLM servers and compares it with direct requests.

Checks output equality, TTFT and mid-stream failover; with vLLM, also KV-aware routing and cancellation.

`--engine llama.cpp` and `--engine openai` need `pip install xllamacpp` and a GGUF file. `--engine vllm` needs a Python
with vLLM. For vLLM's CPU build, preload libiomp5.so and set
VLLM_CPU_KVCACHE_SPACE=1 VLLM_CPU_OMP_THREADS_BIND=nobind OMP_NUM_THREADS=1.
"""

import contextlib
import json
import os
import shlex
import signal
import statistics
import subprocess
import sys
import time
from types import SimpleNamespace

from harness import Cluster, Stream, free_port, get, post, scrape, serving_parser, sse_events, wait_for
from peers import llama_cpp

STORY = "Once upon a time"


class Server:
    """An inference server in its own process group."""

    def __init__(self, command, stdout):
        self.process = subprocess.Popen(
            command, stdout=stdout, stderr=subprocess.DEVNULL, text=True, start_new_session=True
        )

    def kill(self):
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()

    def is_healthy(self):
        if self.process.poll() is not None:
            sys.exit(f"the server exited; run it directly to see why: {shlex.join(self.process.args)}")
        return get(f"{self.url}/health") is not None


class LlamaCppServer(Server):
    def __init__(self, args):
        command = [sys.executable, "-m", "peers.llama_cpp", "serve", "--model", args.model]
        super().__init__([*command, "--threads", str(args.threads)], subprocess.PIPE)
        self.url = self.process.stdout.readline().strip()
        if not self.url:
            self.process.wait()
        self.node_flags = []

    def is_busy(self):
        return any(slot["is_processing"] for slot in json.loads(get(f"{self.url}/slots")))

    def complete(self, prompt, max_tokens):
        body = {"prompt": prompt, "n_predict": max_tokens, "temperature": 0, "cache_prompt": True, "stream": True}
        start = time.perf_counter()
        events = sse_events(post(f"{self.url}/completion", body))
        first = next(events)
        ttft_ms = (time.perf_counter() - start) * 1e3
        return SimpleNamespace(text="".join(event["content"] for event in [first, *events]), ttft_ms=ttft_ms)


class VllmServer(Server):
    def __init__(self, args):
        port = free_port()
        events_port = free_port()
        replay_port = free_port()
        events = {
            "enable_kv_cache_events": True,
            "publisher": "zmq",
            "topic": "kv-events",
            "endpoint": f"tcp://*:{events_port}",
            "replay_endpoint": f"tcp://*:{replay_port}",
        }
        command = [sys.executable, "-m", "vllm.entrypoints.openai.api_server", "--model", args.model]
        command += f"--host 127.0.0.1 --port {port} --served-model-name upstream --max-model-len 2048".split()
        command += f"--enforce-eager --block-size {args.block_size} --enable-prompt-tokens-details".split()
        super().__init__([*command, "--kv-events-config", json.dumps(events)], subprocess.DEVNULL)
        self.url = f"http://127.0.0.1:{port}"
        self.node_flags = [
            "--kv-events-endpoint",
            f"tcp://127.0.0.1:{events_port}",
            "--kv-events-replay-endpoint",
            f"tcp://127.0.0.1:{replay_port}",
        ]

    def is_busy(self):
        return any(scrape(self.url, ("vllm:num_requests_running{", "vllm:num_requests_waiting{")).values())

    def complete(self, prompt, max_tokens):
        return Stream(self.url, "upstream", prompt, max_tokens).read()


def report(**fields):
    print(json.dumps(fields), flush=True)


def check_outputs(cluster, server, max_tokens):
    different = []
    direct_ms = []
    proxied_ms = []
    for name, prompt in llama_cpp.load_prompts():
        # Warm the prefix cache on both paths.
        server.complete(prompt, 1)
        cluster.complete(prompt, 1, ignore_eos=False)
        direct = server.complete(prompt, max_tokens)
        proxied = cluster.complete(prompt, max_tokens, ignore_eos=False)
        direct_ms.append(direct.ttft_ms)
        proxied_ms.append(proxied.ttft_ms)
        # vLLM drops an incomplete final character; Starling emits U+FFFD.
        if direct.text.rstrip("\ufffd") != proxied.text.rstrip("\ufffd"):
            different.append(name)
    report(prompts=len(direct_ms), different_outputs=different)
    report(
        direct_ttft_ms=round(statistics.median(direct_ms), 1), proxied_ttft_ms=round(statistics.median(proxied_ms), 1)
    )


def check_kv_routing(cluster):
    chats = []
    for house in range(6):
        facts = " ".join(f"In house {house} floor {floor} has the number {house * 31 + floor}." for floor in range(16))
        chats.append([{"role": "system", "content": facts}, {"role": "user", "content": "Which floor?"}])
        cluster.complete(chats[-1], 4)
    follow_up = [{"role": "assistant", "content": "The first."}, {"role": "user", "content": "And then?"}]
    streams = [cluster.complete(chat + follow_up, 4) for chat in chats]
    report(second_turn_hit_rates=[round(stream.cached_tokens / stream.usage["prompt_tokens"], 2) for stream in streams])


def check_cancellation(cluster, servers):
    stream = cluster.stream(STORY, 1000).read_first_token()
    was_running = any(server.is_busy() for server in servers)
    stream.cancel()
    elapsed = wait_for("idle servers", lambda: not any(server.is_busy() for server in servers), interval=0.05)
    report(cancelled_while_running=was_running, idle_after_s=round(elapsed, 2))


def check_failover(cluster, servers, ignore_eos):
    expected = servers[0].complete(STORY, 200).text
    stream = cluster.stream(STORY, 200, ignore_eos=ignore_eos)
    stream.read(until=lambda: len(stream.text) > 100)
    next((server for server in servers if server.is_busy()), servers[0]).kill()
    report(killed_after_characters=len(stream.text))
    stream.read()
    report(characters=len(stream.text), error=stream.error, identical_prefix=stream.text.startswith(expected[:300]))


def main():
    parser = serving_parser(__doc__)
    parser.add_argument("--engine", choices=["llama.cpp", "openai", "vllm"], default="llama.cpp")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--tokens", type=int, default=32)
    parser.add_argument("--block-size", type=int, default=32, help="vLLM block size; a multiple of 32 on CPU")
    args = parser.parse_args()
    with (
        contextlib.ExitStack() as cleanup,
        Cluster(args.binary, "--engine", args.engine, "--model", args.model) as cluster,
    ):
        servers = []
        for index in range(2):
            server = VllmServer(args) if args.engine == "vllm" else LlamaCppServer(args)
            cleanup.callback(server.kill)
            servers.append(server)
            wait_for("the inference server", server.is_healthy, timeout=1800, interval=1)
            cluster.add_worker(f"w{index}", "--engine-url", server.url, *server.node_flags)
        cluster.wait_ready(2)
        check_outputs(cluster, servers[0], args.tokens)
        if args.engine == "vllm":
            check_kv_routing(cluster)
            check_cancellation(cluster, servers)
        check_failover(cluster, servers, ignore_eos=args.engine == "llama.cpp")


if __name__ == "__main__":
    main()
