"""Generates greedy.jsonl, the reference outputs of the CPU engine's tests.

  bench/run.py golden-outputs generate --model "$(starling fetch)" > greedy.jsonl
  bench/run.py golden-outputs compare --model FILE.gguf

With quantized weights, llama.cpp rounds activations to 8 bits, so its output depends on evaluation order. The reference
therefore uses f32 weights, an f32 KV cache and no flash attention. `compare` checks llama.cpp's defaults against it.

Needs `pip install xllamacpp gguf numpy`. The f32 model (540 MB for the default model) is cached.
"""

import os
from pathlib import Path

from harness import ROOT, argument_parser, json_lines
from tools import llama_cpp

GOLDEN = ROOT / "actors/engines/cpu/src/testdata/greedy.jsonl"


def cached_f32_model(directory):
    from tools import to_gguf

    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "starling/reference")
    path = cache / f"{directory.name}.f32.gguf"
    if not path.exists():
        cache.mkdir(parents=True, exist_ok=True)
        to_gguf.convert(directory, path, "f32")
    return path


def compare(server):
    cases = json_lines(GOLDEN.read_text(encoding="utf-8"))
    identical = 0
    for case in cases:
        for index, token in enumerate(case["tokens"]):
            if llama_cpp.greedy_step(server, case["prompt"] + case["tokens"][:index])["tokens"][0] != token:
                print(f"{case['name']}: diverges at token {index}, reference logit gap {case['gaps'][index]}")
                break
        else:
            identical += 1
    print(f"{identical} of {len(cases)} outputs match the reference")


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("mode", choices=["generate", "compare"])
    parser.add_argument("--model", type=Path, required=True)
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--tokens", type=int, default=32)
    args = parser.parse_args()
    if args.mode == "generate":
        server = llama_cpp.start_server(cached_f32_model(args.model), args.threads, exact=True)
        llama_cpp.print_greedy_outputs(server, args.tokens)
    else:
        server = llama_cpp.start_server(args.model, args.threads)
        compare(server)
    llama_cpp.exit_process()


if __name__ == "__main__":
    main()
