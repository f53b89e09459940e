"""Real servers behind `starling up --engine llama.cpp`, `openai` or `vllm`: are answers those of the server itself?

    cargo build --release && python bench/sidecar.py --model FILE [--engine openai] [--binary target/release/starling] [--tokens 32]
    VENV/bin/python bench/sidecar.py --model FOLDER --engine vllm [--block-size 32]

Starts two servers and a node in front of each, asks every prompt of prompts.json of one server alone and of the cluster, and
compares the texts; with `--engine openai` over text alone; then measures the time to the first token through the cluster and without it, stops
the server in whose hands a long answer is, and looks whether that goes on at the other. Of vLLM also: whether chats go on where their
prefix is cached, and whether an answer that nobody wants any more ends in the server.

llama.cpp needs `pip install xllamacpp`; vLLM a Python that has it, and on a CPU its build for those and the variables
VLLM_CPU_KVCACHE_SPACE=1 VLLM_CPU_OMP_THREADS_BIND=nobind OMP_NUM_THREADS=1, with LD_PRELOAD of libiomp5.so.
"""

import argparse
import http.client
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, HERE)
import llama_cpp  # noqa: E402


def serve(model, threads):
    """The body of a child process: a server until the process is ended."""
    server = llama_cpp.start(model, threads, 4)
    print(server.listening_address, flush=True)
    while True:
        time.sleep(60)


class Server:
    """A llama.cpp server in a process of its own, which can be killed."""

    def __init__(self, args):
        line = [sys.executable, os.path.abspath(__file__), "--model", args.model, "--serve", str(args.threads)]
        self.process = subprocess.Popen(line, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        self.url = self.process.stdout.readline().strip()

    def flags(self):
        return ["--engine-url", self.url]

    def busy(self):
        return any(slot["is_processing"] for slot in json.loads(get(self.url, "/slots")))

    def alone(self, prompt, tokens):
        """Text and time to the first token of the server itself."""
        body = {"prompt": prompt, "n_predict": tokens, "temperature": 0, "cache_prompt": True}
        events = list(stream(self.url, "/completion", body))
        return "".join(event["content"] for _, event in events), events[0][0]

    def kill(self):
        self.process.kill()
        self.process.wait()


class Vllm:
    """A vLLM server with its KV events, in a group of processes of its own, which can be killed."""

    def __init__(self, args):
        ports = [free_port() for _ in range(3)]
        self.url = f"http://127.0.0.1:{ports[0]}"
        self.events, self.replay = (f"tcp://127.0.0.1:{port}" for port in ports[1:])
        events = {"enable_kv_cache_events": True, "publisher": "zmq", "topic": "kv-events"}
        events |= {"endpoint": f"tcp://*:{ports[1]}", "replay_endpoint": f"tcp://*:{ports[2]}"}
        line = [sys.executable, "-m", "vllm.entrypoints.openai.api_server", "--model", args.model, "--port", str(ports[0])]
        line += ["--host", "127.0.0.1", "--served-model-name", "theirs", "--max-model-len", "2048", "--enforce-eager"]
        line += ["--block-size", str(args.block_size), "--enable-prompt-tokens-details"]
        line += ["--kv-events-config", json.dumps(events)]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self.process = subprocess.Popen(line, start_new_session=True, **quiet)
        while True:
            try:
                get(self.url, "/health")
                return
            except OSError:
                if self.process.poll() is not None:
                    sys.exit(f"vLLM did not start; by hand it says why: {' '.join(line)}")
                time.sleep(1)

    def flags(self):
        return ["--engine-url", self.url, "--engine-events", self.events, "--engine-replay", self.replay]

    def running(self):
        """Requests in its batch and in its queue, as it counts them."""
        lines = get(self.url, "/metrics").decode().splitlines()
        wanted = ("vllm:num_requests_running{", "vllm:num_requests_waiting{")
        return sum(float(line.rsplit(" ", 1)[1]) for line in lines if line.startswith(wanted))

    def busy(self):
        return self.running() > 0

    def alone(self, prompt, tokens):
        """Text and time to the first token of the server itself."""
        return complete(self.url, "theirs", prompt, tokens)

    def kill(self):
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


def free_port():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return listener.getsockname()[1]


def get(url, path):
    link = http.client.HTTPConnection(url.removeprefix("http://"), timeout=10)
    link.request("GET", path)
    return link.getresponse().read()


class Node:
    """A node of Starling in front of a server."""

    def __init__(self, args, server, folder, seed=None):
        verb = ["join", seed.address, "--key-file", os.path.join(seed.folder, "cluster.key")] if seed else ["up"]
        line = [args.binary, *verb, "--engine", args.engine, *server.flags(), "--model", args.model]
        line += ["--bind", "127.0.0.1:0", "--data-dir", folder, "--log-level", "warn"]
        line += [] if seed else ["--http", "127.0.0.1:0"]
        self.folder = folder
        self.process = subprocess.Popen(line, stdout=subprocess.PIPE, text=True)
        for text in self.process.stdout:
            if text.startswith("ready "):
                facts = dict(pair.split("=", 1) for pair in text.split()[1:])
                break
        self.address, self.http, self.model = facts["node"], facts["http"], facts["model"]
        threading.Thread(target=self.process.stdout.read, daemon=True).start()

    def end(self):
        self.process.terminate()
        self.process.wait()


def stream(address, path, body):
    """The events of an answer as (seconds, JSON)."""
    link = http.client.HTTPConnection(address.removeprefix("http://"), timeout=120)
    begun = time.perf_counter()
    link.request("POST", path, json.dumps(body | {"stream": True}), {"Content-Type": "application/json"})
    answer = link.getresponse()
    if answer.status != 200:
        raise RuntimeError(answer.read()[:400])
    for line in answer:
        data = line.removeprefix(b"data:").strip()
        if line.startswith(b"data:") and data != b"[DONE]":
            yield time.perf_counter() - begun, json.loads(data)


def complete(address, model, prompt, tokens):
    """Text and time to the first token of an OpenAI server."""
    body = {"model": model, "prompt": prompt, "max_tokens": tokens, "temperature": 0}
    events = [(at, event) for at, event in stream(address, "/v1/completions", body) if event["choices"]]
    first = next(at for at, event in events if event["choices"][0]["text"])
    return "".join(event["choices"][0]["text"] for _, event in events), first


def through(node, prompt, tokens):
    """The same through the cluster."""
    return complete(node.http, node.model, prompt, tokens)


def survive(args, node, servers):
    """Kills the server that computes a long answer; the pieces of text before and after."""
    body = {"model": node.model, "prompt": "Once upon a time", "max_tokens": 200, "temperature": 0}
    body |= {"ignore_eos": True} if args.engine == "llama.cpp" else {}
    before, after, killed = "", "", None
    for _, event in stream(node.http, "/v1/completions", body):
        if "error" in event:
            return before, after, event["error"]
        text = event["choices"][0]["text"] if event["choices"] else ""
        if killed is None:
            before += text
            if len(before) > 100:
                busy = [server for server in servers if server.busy()]
                killed = busy[0] if busy else servers[0]
                killed.kill()
        else:
            after += text
    return before, after, None


def follow_up(node):
    """Six chats of two turns: the shares of their second prompts that were cached."""
    shares = []
    for turn in (1, 2):
        for chat in range(6):
            facts = " ".join(f"In house {chat} door {door} has the number {chat * 31 + door}." for door in range(16))
            messages = [{"role": "system", "content": facts}, {"role": "user", "content": "Which door?"}]
            if turn == 2:
                messages += [{"role": "assistant", "content": "The first."}, {"role": "user", "content": "And then?"}]
            body = {"model": node.model, "messages": messages, "max_tokens": 4, "temperature": 0}
            events = stream(node.http, "/v1/chat/completions", body | {"stream_options": {"include_usage": True}})
            usage = [event["usage"] for _, event in events][-1]
            if turn == 2:
                shares.append(usage["prompt_tokens_details"]["cached_tokens"] / usage["prompt_tokens"])
    return shares


def give_up(node, servers):
    """Leaves a long answer after its first token: seconds until no server computes."""
    body = {"model": node.model, "prompt": "Once upon a time", "max_tokens": 1000, "temperature": 0, "ignore_eos": True}
    answer = stream(node.http, "/v1/completions", body)
    next(answer)
    computed = any(server.busy() for server in servers)
    answer.close()
    begun = time.perf_counter()
    while any(server.busy() for server in servers):
        time.sleep(0.05)
    return computed, time.perf_counter() - begun


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", required=True)
    parser.add_argument("--binary", default=os.path.join(HERE, "..", "target", "release", "starling"))
    parser.add_argument("--engine", choices=["llama.cpp", "openai", "vllm"], default="llama.cpp")
    parser.add_argument("--threads", type=int, default=1)
    parser.add_argument("--tokens", type=int, default=32)
    parser.add_argument("--block-size", type=int, default=32, help="of vLLM; on a CPU a multiple of 32")
    parser.add_argument("--serve", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.serve:
        return serve(args.model, args.serve)
    kind = Vllm if args.engine == "vllm" else Server
    servers, nodes = [kind(args), kind(args)], []
    with tempfile.TemporaryDirectory() as folder:
        try:
            nodes.append(Node(args, servers[0], os.path.join(folder, "a")))
            nodes.append(Node(args, servers[1], os.path.join(folder, "b"), nodes[0]))
            report(args, servers, nodes)
        finally:
            for one in nodes:
                one.end()
            for one in servers:
                one.kill()


def report(args, servers, nodes):
    same, odd, own, ours = 0, [], [], []
    for name, prompt in llama_cpp.prompts():
        # Once for the cache, so that both are asked with the same blocks computed.
        servers[0].alone(prompt, 1), through(nodes[0], prompt, 1)
        wanted, first = servers[0].alone(prompt, args.tokens)
        got, later = through(nodes[0], prompt, args.tokens)
        own.append(first)
        ours.append(later)
        # Of a last character that is not whole vLLM says nothing, Starling that there is one.
        equal = wanted.rstrip("\ufffd") == got.rstrip("\ufffd")
        same += equal
        odd += [] if equal else [name]
    print(json.dumps({"prompts": len(own), "same_text": same, "different": odd}))
    ms = lambda times: round(statistics.median(times) * 1000, 1)  # noqa: E731
    print(json.dumps({"first_token_ms_alone": ms(own), "first_token_ms_through": ms(ours)}))
    if args.engine == "vllm":
        print(json.dumps({"second_turns_cached": [round(share, 2) for share in follow_up(nodes[0])]}))
        computed, seconds = give_up(nodes[0], servers)
        print(json.dumps({"given_up_while_computing": computed, "server_idle_after_s": round(seconds, 2)}))
    whole, _ = servers[0].alone("Once upon a time", 200)
    before, after, error = survive(args, nodes[0], servers)
    print(json.dumps({"killed_after_characters": len(before), "after_it": len(after), "error": error}))
    print(json.dumps({"continued_as_alone": (before + after).startswith(whole[:300])}))


if __name__ == "__main__":
    main()
