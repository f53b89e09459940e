"""Lets vLLM's API server parse a resumed chat as it parses a new one.

The node appends the earlier output to the prompt of `/inference/v1/generate`, and sends its length
in `extra_args`. That output passes once through the request's own detokenizer and parser, which
then go on with the new tokens. The first delta repeats the message so far; token IDs, logprobs and
`completion_tokens` cover only the new tokens.

vLLM loads this module through its `vllm.general_plugins` entry point, also if it runs without the
KV connector. It adds no route, and leaves requests without that argument as they are.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import logging
import sys
import time
from collections.abc import AsyncGenerator, Iterable
from types import SimpleNamespace
from typing import Any

PARAM = "starling_resumed_tokens"
# How long replays may hold up the other streams, in each iteration of the event loop.
SLICE_S = 0.002

logger = logging.getLogger("vllm.starling")


def register() -> None:
    """Runs in each of vLLM's processes, where an exception would prevent the start."""
    # Only an API server has imported it, and the import would slow the start of the others.
    if "fastapi" not in sys.modules:
        return
    try:
        from vllm.entrypoints.scale_out import factories

        init_state = factories.init_scale_out_state
    except (ImportError, AttributeError):  # This release has no token routes.
        return

    @functools.wraps(init_state)
    def wrapper(state: Any, *args: Any, **kwargs: Any) -> Any:
        result = init_state(state, *args, **kwargs)
        try:
            StreamResumer(state.serving_tokens).install()
        except Exception as error:  # The node's probe fails, so `starling status` reports it.
            logger.warning("Starling cannot resume the parsers of this vLLM release: %r", error)
        return result

    factories.init_scale_out_state = wrapper


class StreamResumer:
    """Extends one `ServingTokens`."""

    def __init__(self, serving: Any) -> None:
        from vllm.v1.engine.detokenizer import IncrementalDetokenizer

        self._serving = serving
        self._serve = serving.serve_tokens
        self._stream = serving.serve_tokens_stream_generator
        self._signature = inspect.signature(self._stream)
        self._signature.bind_partial(request=0, result_generator=0, request_id=0, processors=0)

        self._detokenizer_class = IncrementalDetokenizer
        self._create_detokenizer = IncrementalDetokenizer.from_new_request
        # Those that have read the earlier output, by request ID.
        self._detokenizers: dict[str, Any] = {}
        self._replay_lock = asyncio.Lock()

    def install(self) -> None:
        self._serving.serve_tokens = self._serve_tokens
        self._serving.serve_tokens_stream_generator = self._stream_tokens
        self._detokenizer_class.from_new_request = staticmethod(self._find_detokenizer)

    async def _serve_tokens(self, request: Any, *args: Any, **kwargs: Any) -> Any:
        params = request.sampling_params
        if PARAM in (params.extra_args or ()):
            count = params.extra_args[PARAM]
            is_chat_stream = request.stream and request.output_mode == "derender" and params.n == 1
            if not (is_chat_stream and type(count) is int and 0 < count < len(request.token_ids)):
                # The node detects the plugin by the name in this message.
                return self._serving.create_error_response(
                    f"{PARAM} must count the output at the end of token_ids, "
                    "in a stream with one choice and output_mode='derender'"
                )
        return await self._serve(request, *args, **kwargs)

    def _stream_tokens(self, request: Any, *args: Any, **kwargs: Any) -> Any:
        count = (request.sampling_params.extra_args or {}).pop(PARAM, None)
        if count is None:
            return self._stream(request, *args, **kwargs)

        call = self._signature.bind(request, *args, **kwargs)
        named = call.arguments
        named["result_generator"] = self._generate(
            named["result_generator"], named["request_id"], request, named["processors"][0], count
        )
        return self._stream(*call.args, **call.kwargs)

    def _find_detokenizer(self, tokenizer: Any, request: Any) -> Any:
        primed = self._detokenizers.pop(getattr(request, "external_req_id", ""), None)
        return primed or self._create_detokenizer(tokenizer, request)

    async def _generate(
        self,
        results: AsyncGenerator[Any, None],
        request_id: str,
        request: Any,
        processor: Any,
        count: int,
    ) -> AsyncGenerator[Any, None]:
        """Replays before `results` submits the request. Tokens that arrived meanwhile would be
        merged into one delta, and some parsers expect at most one tag per delta."""
        prompt, output = request.token_ids[:-count], request.token_ids[-count:]
        original = SimpleNamespace(
            request_id=request_id,
            prompt_token_ids=prompt,
            prompt_embeds=None,
            sampling_params=request.sampling_params,
        )
        detokenizer = self._create_detokenizer(self._serving.renderer.tokenizer, original)

        deltas: list[Any] = []
        while len(deltas) < count:
            async with self._replay_lock:
                deadline = time.monotonic() + SLICE_S
                for index in range(len(deltas), count):
                    detokenizer.update([output[index]], False)
                    text = detokenizer.get_next_output_text(False, True)
                    deltas.append(processor.step(text, [output[index]], None, prompt).delta)
                    if time.monotonic() >= deadline:
                        break
                await asyncio.sleep(0)

        _continue_message(processor, deltas, output)
        _forget_output(detokenizer, count)
        self._detokenizers[request_id] = detokenizer
        try:
            async with contextlib.aclosing(results):
                async for result in results:
                    yield result
        finally:
            self._detokenizers.pop(request_id, None)


def _forget_output(detokenizer: Any, count: int) -> None:
    """Keeps the text state, but not the token IDs, which `--stream-interval` would send again."""
    if hasattr(detokenizer, "prompt_len"):
        detokenizer.prompt_len += count
    else:
        detokenizer.token_ids.clear()


def _continue_message(processor: Any, deltas: list[Any], output: list[int]) -> None:
    """Adds `deltas` to the processor's next delta, and `output` to its count of reasoning."""
    step = processor.step

    def first_step(*args: Any, **kwargs: Any) -> Any:
        del processor.step
        result = step(*args, **kwargs)
        merged = _merge_deltas([*deltas, result.delta])
        deltas.clear()
        return result._replace(delta=merged)

    processor.step = first_step
    if (parser := processor.parser) is not None:
        count_reasoning = parser.count_reasoning_tokens
        parser.count_reasoning_tokens = lambda token_ids: count_reasoning([*output, *token_ids])


def _merge_deltas(deltas: Iterable[Any]) -> Any:
    from vllm.entrypoints.generate.base.protocol import DeltaMessage

    present = [delta for delta in deltas if delta is not None]
    calls: list[Any] = []
    for call in (call for delta in present for call in delta.tool_calls):
        last = calls[-1].function if calls and calls[-1].index == call.index else None
        if last and call.function and not (call.id or call.function.name):
            last.arguments = (last.arguments or "") + (call.function.arguments or "")
        else:
            calls.append(call)

    return DeltaMessage(
        reasoning="".join(delta.reasoning or "" for delta in present) or None,
        content="".join(delta.content or "" for delta in present) or None,
        tool_calls=calls,
    )
