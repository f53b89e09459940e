"""A server that speaks vLLM's token protocol and generates scripted text.

It exchanges only token IDs, so the gateway renders the chat template and parses the output. The
vocabulary has one token per byte.
"""

import contextlib
import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

MODEL = "my-model"
CONTEXT_LENGTH = 131072
SPECIAL_TOKENS = {256: "<|im_start|>", 257: "<|im_end|>"}
EOS_TOKEN_ID = 257
BULK_TOKENS = 256
GREETING = "Grüß Gott!"


def write_model(directory: Path) -> None:
    """Writes the files of a model without weights."""
    printable = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    remapped = enumerate(sorted(set(range(256)) - set(printable)), start=256)
    vocab = {chr(byte): byte for byte in printable} | {chr(code): byte for code, byte in remapped}

    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": False}
    flags = dict.fromkeys(["single_word", "lstrip", "rstrip", "normalized"], False)
    files = {
        "config.json": {
            "vocab_size": len(vocab) + len(SPECIAL_TOKENS),
            "max_position_embeddings": CONTEXT_LENGTH,
            "eos_token_id": EOS_TOKEN_ID,
        },
        "tokenizer.json": {
            "added_tokens": [
                {"id": token, "content": text, "special": True, **flags}
                for token, text in SPECIAL_TOKENS.items()
            ],
            "pre_tokenizer": byte_level,
            "decoder": byte_level,
            "model": {"type": "BPE", "vocab": vocab, "merges": []},
        },
        "tokenizer_config.json": {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "eos_token": SPECIAL_TOKENS[EOS_TOKEN_ID],
            "chat_template": Path(__file__).with_name("chat_template.jinja").read_text(),
        },
    }

    for name, content in files.items():
        (directory / name).write_text(json.dumps(content))


def decode(tokens: list[int]) -> str:
    pieces = (SPECIAL_TOKENS[token].encode() if token > 255 else bytes([token]) for token in tokens)
    return b"".join(pieces).decode(errors="replace")


def logprob(token: int) -> float:
    return -(token + 1) / 64


@dataclass(frozen=True)
class Turn:
    """One generation, and the strings that the engine's request must contain."""

    output: str
    in_prompt: tuple[str, ...] = ()
    in_constraint: str = ""


class ScriptedEngine(ThreadingHTTPServer):
    """Generates `GREETING` outside a script."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self._turns: Iterator[Turn] = iter(())
        self._requests: list[Any] = []
        self._reply: Callable[[str], str] | None = None

    @contextlib.contextmanager
    def script(self, *turns: Turn) -> Iterator[None]:
        """Generates the turns in order, then checks that each got the request that it expects."""
        self._turns = iter(turns)
        self._requests = []
        try:
            yield
        finally:
            self._turns = iter(())
        for turn, request in zip(turns, self._requests, strict=True):
            prompt = decode(request["prompt"])
            for text in turn.in_prompt:
                assert text in prompt, f"{text!r} is missing from the prompt:\n{prompt}"
            constraint = json.dumps(request.get("structured_outputs"))
            assert turn.in_constraint in constraint, f"unexpected constraint: {constraint}"

    @contextlib.contextmanager
    def replying(self, reply: Callable[[str], str]) -> Iterator[None]:
        """Generates `reply(prompt)`, for clients that also send requests of their own."""
        self._reply = reply
        try:
            yield
        finally:
            self._reply = None

    def generate(self, request: Any) -> list[int]:
        # A health probe asks for one token and must not consume a turn.
        if request["max_tokens"] == 1:
            return [ord(".")]
        self._requests.append(request)
        if self._reply:
            turn = Turn(self._reply(decode(request["prompt"])))
        else:
            turn = next(self._turns, Turn(GREETING))
        return [*turn.output.encode(), EOS_TOKEN_ID][: request["max_tokens"]]


def stream_events(request: Any, tokens: list[int]) -> Iterator[str]:
    # Agents are slow to read a long output one byte at a time.
    while len(tokens) > 2 * BULK_TOKENS:
        bulk, tokens = tokens[:BULK_TOKENS], tokens[BULK_TOKENS:]
        yield f"data: {json.dumps({'choices': [{'index': 0, 'text': '', 'token_ids': bulk}]})}\n\n"

    for position, token in enumerate(tokens):
        choice: dict[str, Any] = {"index": 0, "text": "", "token_ids": [token]}
        scored = [token]
        if position == 0 and request.get("echo"):
            choice["prompt_token_ids"] = request["prompt"]
            # The first prompt token has no logprob.
            scored = [None, *request["prompt"][1:], token]
        if request.get("logprobs") is not None:
            choice["logprobs"] = {
                "token_logprobs": [None if t is None else logprob(t) for t in scored],
                "top_logprobs": [
                    None if t is None else {f"token_id:{t}": logprob(t)} for t in scored
                ],
            }
        if position == len(tokens) - 1:
            choice["finish_reason"] = "stop" if token == EOS_TOKEN_ID else "length"
        yield f"data: {json.dumps({'choices': [choice]})}\n\n"
    yield "data: [DONE]\n\n"


class Handler(BaseHTTPRequestHandler):
    server: ScriptedEngine

    def log_message(self, *_: Any) -> None:
        pass

    def do_GET(self) -> None:
        if self.path not in ("/health", "/v1/models"):
            return self.send_error(404)
        models = {"data": [{"id": MODEL, "owned_by": "vllm", "max_model_len": CONTEXT_LENGTH}]}
        self._respond("application/json", json.dumps(models))

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        if self.path != "/v1/completions":
            return self.send_error(404)
        request = json.loads(body)
        tokens = self.server.generate(request)
        self._respond("text/event-stream", "".join(stream_events(request, tokens)))

    def _respond(self, content_type: str, body: str) -> None:
        with contextlib.suppress(ConnectionError):
            self.send_response(200)
            self.send_header("content-type", content_type)
            self.end_headers()
            self.wfile.write(body.encode())
