"""Python workers and the vLLM KV connector for Starling.

Decorate an async generator with `endpoint` or `model` and pass it to `run`. The local node
publishes it to the cluster. `call` invokes an endpoint on any node.
"""

from starling._client import call, current_context
from starling._handlers import Handler, endpoint, model
from starling._server import run, serve
from starling._types import CallError, Context, GenerateRequest, InvalidRequest, SamplingParams

__all__ = [
    "CallError",
    "Context",
    "GenerateRequest",
    "Handler",
    "InvalidRequest",
    "SamplingParams",
    "call",
    "current_context",
    "endpoint",
    "model",
    "run",
    "serve",
]
