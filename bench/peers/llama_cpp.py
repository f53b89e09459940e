"""Runs llama.cpp (PyPI xllamacpp) as a baseline on a GGUF file.

speed   prints median prefill and decode throughput in tokens/s, as one JSON line
greedy  prints the greedy output of each prompt in prompts.json, one JSON line each
serve   prints the server's URL and serves until killed
"""

import json
import os
import signal
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from harness import ROOT, argument_parser, post

CASES = "prefill_128,prefill_512,prefill_2000,decode_b1,decode_b4,decode_b8,decode_b16"
# The default model's EOS tokens, which ignore_eos masks.
EOS_TOKENS = {0, 2}
PARAGRAPH = (
    "The harbour woke before the town did. Nets were mended under lamps, and the smell of tar went up the stairs of "
    "the old warehouse where the ledgers were kept. Every crate had a number, every number a line, and every line was "
    "read aloud twice before the tide turned. "
)


def load_prompts():
    """Returns (name, text) pairs. The placeholder LONG expands to about 1,000 tokens."""
    entries = json.loads((ROOT / "bench/prompts.json").read_text(encoding="utf-8"))
    return [(entry["name"], PARAGRAPH * 18 if entry["text"] == "LONG" else entry["text"]) for entry in entries]


def start_server(model, threads, slots=1, exact=False):
    """Starts an in-process server. Exact mode uses an f32 KV cache and disables flash attention."""
    import xllamacpp

    params = xllamacpp.CommonParams()
    if exact:
        params.flash_attn_type = xllamacpp.llama_flash_attn_type.LLAMA_FLASH_ATTN_TYPE_DISABLED
        params.cache_type_k = xllamacpp.ggml_type.GGML_TYPE_F32
        params.cache_type_v = xllamacpp.ggml_type.GGML_TYPE_F32
    params.model.path = str(model)
    params.n_ctx = 4096 * slots
    params.n_parallel = slots
    params.cpuparams.n_threads = threads
    params.cpuparams_batch.n_threads = threads
    return xllamacpp.Server(params)


def exit_process():
    """Exits without waiting for the server's threads, which never terminate."""
    sys.stdout.flush()
    os._exit(0)


def tokenize(server, text):
    body = {"content": text, "add_special": False, "parse_special": True}
    return json.load(post(f"{server.listening_address}/tokenize", body))["tokens"]


def complete(server, prompt, max_tokens, **fields):
    body = {"prompt": prompt, "n_predict": max_tokens, "temperature": 0, "cache_prompt": False, **fields}
    return post(f"{server.listening_address}/completion", body)


def prefill_throughput(server, num_tokens, seed):
    prompt = [100 + (seed * 7919 + index * 31) % 40000 for index in range(num_tokens)]
    timings = json.load(complete(server, prompt, 1))["timings"]
    return timings["prompt_n"] / timings["prompt_ms"] * 1000


def decode_throughput(server, batch_size):
    """Measures tokens/s over the interval in which all sequences are decoding."""

    def token_times(index):
        prompt = [200 + index, 300, 400 + index, 500, 600, 700, 800, 900]
        response = complete(server, prompt, 96, ignore_eos=True, stream=True)
        return [time.perf_counter() for line in response if line.startswith(b"data:")]

    with ThreadPoolExecutor(batch_size) as pool:
        sequences = list(pool.map(token_times, range(batch_size)))
    start = max(times[0] for times in sequences)
    end = min(times[-1] for times in sequences)
    return sum(start < arrival <= end for times in sequences for arrival in times) / (end - start)


def print_throughput(server, args):
    result = {"engine": "llama.cpp", "threads": args.threads}
    for case in args.only.split(","):
        if case.startswith("prefill_"):
            rates = [prefill_throughput(server, int(case.removeprefix("prefill_")), i) for i in range(args.repeat)]
        else:
            rates = [decode_throughput(server, int(case.removeprefix("decode_b"))) for _ in range(args.repeat)]
        result[case] = round(statistics.median(rates), 1)
    print(json.dumps(result))


def greedy_step(server, prompt, logit_bias=()):
    fields = {"n_probs": 8, "ignore_eos": True, "cache_prompt": True, "return_tokens": True, "logit_bias": logit_bias}
    return json.load(complete(server, prompt, 1, **fields))


def logit_gap(server, prompt, step):
    """Returns the margin of the sampled token over the next most likely non-EOS token."""
    token = step["tokens"][0]
    if "completion_probabilities" in step:
        top = [entry for entry in step["completion_probabilities"][0]["top_logprobs"] if entry["id"] not in EOS_TOKENS]
        if top[0]["id"] != token:
            raise SystemExit(f"the server sampled token {token}, but {top[0]['id']} is more likely")
        return top[0]["logprob"] - top[1]["logprob"]
    # The server omits logprobs for partial UTF-8 characters. Bisect for the bias that changes the sampled token.
    low = 0.0
    high = 4.0
    for _ in range(11):
        middle = (low + high) / 2
        if greedy_step(server, prompt, [[token, -middle]])["tokens"][0] == token:
            low = middle
        else:
            high = middle
    return high


def print_greedy_outputs(server, max_tokens):
    for name, text in load_prompts():
        prompt = tokenize(server, text)
        tokens = []
        gaps = []
        for _ in range(max_tokens):
            step = greedy_step(server, prompt + tokens)
            gaps.append(round(logit_gap(server, prompt + tokens, step), 4))
            tokens.append(step["tokens"][0])
        print(json.dumps({"name": name, "text": text, "prompt": prompt, "tokens": tokens, "gaps": gaps}), flush=True)


def main():
    slots = {"speed": 16, "greedy": 1, "serve": 4}
    parser = argument_parser(__doc__)
    parser.add_argument("mode", choices=slots)
    parser.add_argument("--model", required=True)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--repeat", type=int, default=3)
    parser.add_argument("--tokens", type=int, default=32)
    parser.add_argument("--only", default=CASES)
    args = parser.parse_args()
    server = start_server(args.model, args.threads, slots[args.mode])
    if args.mode == "speed":
        print_throughput(server, args)
    elif args.mode == "greedy":
        print_greedy_outputs(server, args.tokens)
    else:
        print(server.listening_address, flush=True)
        signal.pause()
    exit_process()


if __name__ == "__main__":
    main()
