"""Makes vLLM treat the end of a prompt as output that another engine has generated.

The node appends the earlier output to the prompt, reduces the token limits, and sends the output's
length in `kv_transfer_params`. Those tokens become the request's output, as if vLLM had preempted
it, so the grammar and the penalties go on where they were. The API server still sees a longer
prompt, and returns and counts only new tokens.

Nothing here depends on the session with the node, so losing it cannot restart a grammar.
"""

from __future__ import annotations

import copy
import functools
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any

from .ladder import report_error

if TYPE_CHECKING:
    from vllm.v1.request import Request

PARAM = "starling_resume"


class InvalidResumeError(ValueError):
    """The request is at fault, so the connector does not step down."""


@functools.cache
def wrap_preprocessing(core_class: Any) -> None:
    """Resumes requests in `EngineCore`'s input thread, where an error cannot stop the engine."""
    preprocess = core_class.preprocess_add_request

    @functools.wraps(preprocess)
    def wrapper(core: Any, *args: Any, **kwargs: Any) -> Any:
        result = preprocess(core, *args, **kwargs)
        request = result[0]
        try:
            resume_request(request, core.structured_output_manager)
        except InvalidResumeError:
            raise
        except Exception as error:
            # The node resubmits an aborted request. Dropping it makes even an idle engine run a
            # step, in which the connector steps down.
            report_error(error)
            request.abort_immediately = True
            core._send_abort_outputs_to_client([request.request_id], request.client_index)
        return result

    core_class.preprocess_add_request = wrapper


@functools.cache
def wrap_routed_experts(connector_class: Any) -> None:
    """Makes vLLM return the rows that it assumes a request with output has already returned."""
    find_start = connector_class._emit_start

    def wrapper(request: Request) -> Any:
        params = _find_params(request.sampling_params)
        if params is not None and request.num_output_tokens == params["num_tokens"]:
            return request.sampling_params.routed_experts_prompt_start
        return find_start(request)

    connector_class._emit_start = staticmethod(wrapper)


def resume_request(request: Request, grammar_manager: Any) -> None:
    sampling = request.sampling_params
    if (params := _find_params(sampling)) is None:
        return

    count = params.get("num_tokens") if isinstance(params, dict) else None
    prompt = request.prompt_token_ids
    media_ends = (item.mm_position.offset + item.mm_position.length for item in request.mm_features)
    # Any client can set `kv_transfer_params`.
    if type(count) is not int or not 0 < count <= len(prompt) - max(media_ends, default=1):
        raise InvalidResumeError(f"the prompt does not end with {count} output tokens")
    if sampling.prompt_logprobs is not None:
        raise InvalidResumeError("a resumed request cannot return prompt logprobs")

    # `num_prompt_tokens` stays: vLLM asserts that a new request's cache hit does not exceed it, and
    # the node expects saves to report only the tokens after it.
    output = list(prompt[-count:])
    request._output_token_ids.extend(output)
    del prompt[-count:]

    request.max_tokens += count
    sampling.max_tokens += count
    if sampling.min_tokens:
        sampling.min_tokens += count

    if request.structured_output_request is not None:
        _advance_grammar(request, output, grammar_manager)


def _advance_grammar(request: Request, output: list[int], manager: Any) -> None:
    """Keeps the request waiting for its grammar until that has also accepted `output`."""
    structured = request.structured_output_request
    compiled = structured._grammar

    # The manager, which knows where reasoning ends, reads the grammar from a request.
    private = copy.copy(request)
    private.structured_output_request = state = copy.copy(structured)
    advanced: Future[Any] = Future()
    structured.grammar = advanced

    def advance(_: object) -> None:
        try:
            if isinstance(state.grammar, Exception):
                raise state.grammar
            if not manager.accept_tokens(private, output):
                raise ValueError("the grammar rejects the earlier output")
            structured.reasoning_ended = state.reasoning_ended
            structured.reasoner = state.reasoner
            advanced.set_result(state.grammar)
        except Exception as error:  # The scheduler fails the request.
            advanced.set_exception(error)

    if isinstance(compiled, Future):
        compiled.add_done_callback(advance)
    else:
        advance(compiled)


def _find_params(sampling: Any) -> Any:
    match sampling and sampling.extra_args:
        case {"kv_transfer_params": dict(params)}:
            return params.get(PARAM)
    return None
