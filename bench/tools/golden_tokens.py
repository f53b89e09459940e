"""Tokenizes edge-case texts with llama.cpp and prints the golden data of the tokenizer test as JSON."""

import json

from harness import argument_parser
from tools import llama_cpp

TEXTS = [
    "Hello, world!",
    "  two leading spaces and a trailing one ",
    "It's we're they'll I'd don't CAN'T",
    "12345 3.14159 1,000,000 2026-11-29",
    "line one\nline two\r\n\r\n\tindented",
    'fn main() { println!("{}", a[0] + b_c->d); }',
    "    def f(x):\n        return x**2  # squared\n",
    "naïve café façade Ærøskøbing",
    "日本語の文章です。漢字とかな。",
    "中文没有空格",
    "안녕하세요 세계",
    "Привет, мир! Ещё раз.",
    "مرحبا بالعالم",
    "नमस्ते दुनिया",
    "👩‍👩‍👧‍👦 family, 🏳️‍🌈 flag, 🤷🏽‍♀️",
    "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n",
    "text<|endoftext|>more",
    "<|im_start|><|im_start|> <|im_end|",
    "a\u00a0b\u2003c\u200bd\ufeffe",
    "\x01\x02\x07 control \x1b[0m",
    "ααββ ∑∫√ ≤≥ €£¥",
    "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa",
    "",
    " ",
    "\n\n\n   \n",
]


def main():
    parser = argument_parser(__doc__)
    parser.add_argument("--model", required=True)
    server = llama_cpp.start_server(parser.parse_args().model, threads=2)
    lines = [json.dumps({"text": text, "ids": llama_cpp.tokenize(server, text)}) for text in TEXTS]
    print("[\n" + ",\n".join(lines) + "\n]")
    llama_cpp.exit_process()


if __name__ == "__main__":
    main()
