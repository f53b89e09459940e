"""Runs llama.cpp (PyPI xllamacpp) on a GGUF file, as the reference for the embedded engine's tests."""

import json
import os
import sys

from harness import ROOT, post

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


def start_server(model, threads, exact=False):
    """Starts an in-process server. Exact mode uses an f32 KV cache and disables flash attention."""
    import xllamacpp

    params = xllamacpp.CommonParams()
    if exact:
        params.flash_attn_type = xllamacpp.llama_flash_attn_type.LLAMA_FLASH_ATTN_TYPE_DISABLED
        params.cache_type_k = xllamacpp.ggml_type.GGML_TYPE_F32
        params.cache_type_v = xllamacpp.ggml_type.GGML_TYPE_F32
    params.model.path = str(model)
    params.n_ctx = 4096
    params.n_parallel = 1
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
