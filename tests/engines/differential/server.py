"""vLLM's HTTP API over an `EngineCore`. The test decides when the engine steps."""

import contextlib
import itertools
import json
import random
import selectors
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from vllm import SamplingParams
from vllm.v1.request import Request

from .engine import CONTEXT_LENGTH, EngineFactory
from .history import History
from .model import Sequence, StandInModel
from .relay import Relay
from .settings import EngineSettings

MODEL_NAME = "stand-in"
# Steps in flight can run beyond `max_tokens`.
MAX_EXTRA_TOKENS = 16


@dataclass(eq=False)
class Call:
    """A completion request from the node."""

    sequence: Sequence
    connection: socket.socket
    is_prefill_only: bool
    is_open: bool = True

    def is_for(self, prompt: list[int]) -> bool:
        return self.sequence.prompt == (prompt[:-1] if self.is_prefill_only else prompt)


class EngineServer:
    """Keeps its port when the engine restarts."""

    def __init__(
        self, factory: EngineFactory, selector: selectors.BaseSelector, node_socket: Path
    ) -> None:
        self.calls: dict[str, Call] = {}
        self._factory = factory
        self._selector = selector
        self._node_socket = node_socket
        self._core: Any = None
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        selector.register(self._listener, selectors.EVENT_READ, self._accept)

    def restart(self, settings: EngineSettings, rng: random.Random, history: History) -> None:
        if self._core is not None:
            self._core.scheduler.shutdown()
            self.relay.close()

        self.settings = settings
        self.calls = {}
        self._history = history
        self._names = map(str, itertools.count())
        self._sequences_by_node_id: dict[int, Sequence] = {}

        delay = settings.max_job_delay
        self.relay = Relay(self._node_socket, rng, delay, history, self._check_save)
        self._runner = StandInModel(self._factory.model, rng, history)
        self._core = self._factory.start(
            settings, self.relay.path, self._runner, self.relay.advance
        )

    @property
    def has_work(self) -> bool:
        return bool(self._core.scheduler.has_requests() or self._core.batch_queue)

    @property
    def num_used_blocks(self) -> int:
        pool = self._core.scheduler.kv_cache_manager.block_pool
        return pool.num_gpu_blocks - 1 - pool.get_num_free_blocks()

    def has_loaded_directly(self, call: Call) -> bool:
        sequences = (self._sequences_by_node_id[each] for each in self.relay.direct_loads)
        return call.sequence in sequences

    def reset_prefix_cache(self) -> None:
        self._history.add("reset the prefix cache")
        assert self._core.scheduler.reset_prefix_cache()

    def step(self) -> bool:
        """Runs one iteration of vLLM's busy loop. Returns whether the next one need not wait."""
        if not self.has_work:
            self.relay.advance()
            return self.relay.is_holding

        outputs, is_executed = self._core.step_fn()
        self._core.post_step(is_executed)
        self._check_free_queue()
        for output in (each for batch in (outputs or {}).values() for each in batch.outputs):
            self._send_output(self.calls[output.request_id], output)
        return is_executed or self.relay.is_holding

    def _check_free_queue(self) -> None:
        """Compares the connector's running count of clean pages with a walk of the queue."""
        scheduler = self._core.scheduler.connector._ladder.scheduler
        if (write_back := getattr(scheduler, "_write_back", None)) is None:
            return

        cursor, queue = write_back._idle.cursor, write_back._pool.free_block_queue
        pages = queue.get_all_free_blocks()
        expected = [at >= cursor.num_ahead for at in range(queue.num_free_blocks)]
        assert [bool(cursor._is_behind[page.block_id]) for page in pages] == expected
        assert cursor._next is [*pages, queue.fake_free_list_tail][cursor.num_ahead]
        assert queue._cached_head is None or any(page is queue._cached_head for page in pages)

    def _check_save(self, job: Any) -> None:
        """Most saved blocks are never loaded, so a wrong one would otherwise go unnoticed."""
        sequence = self._sequences_by_node_id[job["sequence"]]
        for group, start, ids, count in () if sequence.is_self_check else job["blocks"]:
            for at in range(count):
                self._runner.check_block(
                    sequence, job["num_tokens"], group, start + at, ids[at::count]
                )

    def _accept(self) -> None:
        connection, _ = self._listener.accept()
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            path, body = _read_request(connection)
        except (ConnectionError, ValueError):
            return connection.close()

        # Only a node's calibration has no salt. Its prompts would not fit, so it gets an error.
        if path == "/v1/completions" and body and "cache_salt" in body:
            return self._add_request(connection, body)
        with connection:
            _send(connection, self._describe(path))

    def _describe(self, path: str) -> str:
        if path == "/v1/models":
            model = {"id": MODEL_NAME, "owned_by": "vllm", "max_model_len": CONTEXT_LENGTH}
            return _head(200) + json.dumps({"data": [model]})
        if path == "/metrics":
            info = self._core.vllm_config.cache_config.metrics_info()
            labels = ",".join(f'{name}="{info[name]}"' for name in info if "block_size" in name)
            # The node reads this once a second, and the size of the pool changes more often.
            labels += f',num_gpu_blocks="{CONTEXT_LENGTH}"'
            return _head(200) + f"vllm:cache_config_info{{{labels}}} 1\n"
        return _head(200 if path == "/health" else 404)

    def _add_request(self, connection: socket.socket, body: Any) -> None:
        name = next(self._names)
        variant = int(name) % 2 if body["temperature"] else 0
        count = body["max_tokens"] + MAX_EXTRA_TOKENS
        # Only the node's self-check asks for logprobs. It restores blocks under another salt.
        is_self_check = "logprobs" in body
        salt = "" if is_self_check else body["cache_salt"]
        sequence = Sequence(name, body["prompt"], count, variant, salt)
        sequence.is_self_check = is_self_check
        self._runner.sequences[name] = sequence

        transfer = body.get("kv_transfer_params")
        self._history.add(f"add request {name}, {len(sequence.prompt)} tokens, {transfer}")
        call = Call(sequence, connection, bool(transfer and transfer["starling"]["prefill_only"]))
        self.calls[name] = call
        if transfer:
            self._sequences_by_node_id[transfer["starling"]["sequence"]] = sequence
        self._selector.register(connection, selectors.EVENT_READ, lambda: self._abort(call))
        _send(connection, _head(200))

        extra_args = {"kv_transfer_params": transfer}
        params = SamplingParams(max_tokens=body["max_tokens"], extra_args=extra_args)
        options = {
            "cache_salt": body["cache_salt"],
            "block_hasher": self._core.request_block_hasher,
        }
        self._core.add_request(Request(name, body["prompt"], params, None, **options))

    def _abort(self, call: Call) -> None:
        self._core.abort_requests([call.sequence.name])
        self._close(call)

    def _send_output(self, call: Call, output: Any) -> None:
        reason = str(output.finish_reason) if output.finished else None
        choice = {"token_ids": list(output.new_token_ids), "finish_reason": reason}
        if call.sequence.is_self_check:
            logprob = -1 - call.sequence.has_read_wrong_page
            top = [{f"token_id:{token}": logprob} for token in output.new_token_ids]
            choice["logprobs"] = {"top_logprobs": top}

        event = {
            "choices": [choice],
            "usage": {"prompt_tokens_details": {"cached_tokens": call.sequence.num_cached_tokens}},
        }
        end = "data: [DONE]\n\n" if output.finished else ""
        _send(call.connection, f"data: {json.dumps(event)}\n\n{end}")

        if output.finished:
            self._close(call)

    def _close(self, call: Call) -> None:
        self._history.add(f"end request {call.sequence.name}")
        call.is_open = False
        self._selector.unregister(call.connection)
        call.connection.close()


def _read_request(connection: socket.socket) -> tuple[str, Any]:
    with connection.makefile("rb") as stream:
        _, path, _ = stream.readline().decode().split()
        length = 0
        while header := stream.readline().strip().lower():
            if header.startswith(b"content-length:"):
                length = int(header.partition(b":")[2])
        return path, json.loads(stream.read(length)) if length else None


def _head(status: int) -> str:
    return f"HTTP/1.1 {status} \r\nconnection: close\r\n\r\n"


def _send(connection: socket.socket, text: str) -> None:
    with contextlib.suppress(ConnectionError):
        connection.sendall(text.encode())
