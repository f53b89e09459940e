"""Python actors, workers and clients for Starling, and its vLLM KV connector.

Decorate a class with `actor`, or an async generator with `endpoint` or `model`, and pass it to
`run`. The local node publishes it to the cluster. `get_actor`, `call` and `ModelClient` reach
actors, endpoints and models on any node.
"""

from starling._actor_client import ActorCall, ActorRef, as_async, get_actor, list_actors, send
from starling._actors import ActorContext, actor, current_actor, myself, read_only, uncancellable
from starling._admin import Admin, WeightUpdate
from starling._client import Call, call, current_context, time_left
from starling._exceptions import ActorError
from starling._handlers import Handler, endpoint, model
from starling._launcher import start_worker, stop_worker
from starling._model_client import ModelClient
from starling._server import run, serve
from starling._types import CallError, Context, GenerateRequest, InvalidRequest, SamplingParams

__all__ = [
    "ActorCall",
    "ActorContext",
    "ActorError",
    "ActorRef",
    "Admin",
    "Call",
    "CallError",
    "Context",
    "GenerateRequest",
    "Handler",
    "InvalidRequest",
    "ModelClient",
    "SamplingParams",
    "WeightUpdate",
    "actor",
    "as_async",
    "call",
    "current_actor",
    "current_context",
    "endpoint",
    "get_actor",
    "list_actors",
    "model",
    "myself",
    "read_only",
    "run",
    "send",
    "serve",
    "start_worker",
    "stop_worker",
    "time_left",
    "uncancellable",
]
