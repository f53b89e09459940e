"""Starts inference servers and Starling nodes for tests.

@pytest.mark.vllm
def test_output_is_unchanged(cluster: Cluster) -> None:
    engine = cluster.vllm("--max-num-seqs", "4")
    node = cluster.up(*engine.node_flags)
    assert node.complete("1, 2, 3,").text == engine.complete("1, 2, 3,").text
"""

from .client import Client, Completion, HttpError, Stream
from .cluster import Cluster
from .engines import CONTEXT_LENGTH, SERVED_NAME, Engine, ForkedVllm, LlamaCpp, Sglang, Vllm
from .node import Node
from .paths import MODEL, ROOT, gguf_file, model_dir, starling_binary
from .process import Process, free_port, wait_until

__all__ = [
    "CONTEXT_LENGTH",
    "MODEL",
    "ROOT",
    "SERVED_NAME",
    "Client",
    "Cluster",
    "Completion",
    "Engine",
    "ForkedVllm",
    "HttpError",
    "LlamaCpp",
    "Node",
    "Process",
    "Sglang",
    "Stream",
    "Vllm",
    "free_port",
    "gguf_file",
    "model_dir",
    "starling_binary",
    "wait_until",
]
