"""Records KV events of LMCache and of SGLang's HiCache, neither of which runs without a GPU.

The engine's own code builds and encodes the events, for a scripted sequence of stores and
evictions. Usage: `ENGINE_PYTHON record_tier_events.py lmcache|hicache`. LMCache 0.5.7 needs vLLM.
"""

import sys
from array import array
from pathlib import Path
from types import SimpleNamespace

import msgspec

RECORDINGS = Path(__file__).parents[2] / "kv/tests/recordings"
BLOCK_SIZE = 16
PROMPT = [3 + index * 7 % 113 for index in range(600)]

# The events of each step, and the number of tokens that are cached after it.
Steps = list[tuple[object, int]]


def lmcache_steps() -> Steps:
    from lmcache.integration.vllm.lmcache_mp_connector import LMCacheMPConnector
    from lmcache.integration.vllm.vllm_multi_process_adapter import LMCacheMPWorkerAdapter
    from lmcache.utils import CacheRemoveEvent
    from lmcache.v1.multiprocess.token_codec import pack_token_ids
    from lmcache.v1.multiprocess.token_hasher import TokenHasher
    from vllm.distributed.kv_events import KVEventBatch

    def publish(events: list[object]) -> KVEventBatch:
        adapter = SimpleNamespace(get_kv_events=lambda: events)
        connector = SimpleNamespace(_enable_kv_events=True, worker_adapter=adapter)
        converted = LMCacheMPConnector.get_kv_connector_kv_cache_events(connector)
        return KVEventBatch(ts=0.0, events=converted.get_all_events())

    hasher = TokenHasher(chunk_size=256, hash_algorithm="sha256")
    adapter = SimpleNamespace(_kv_event_hasher=hasher, lmcache_tokens_per_chunk=256)
    key = SimpleNamespace(token_bytes=pack_token_ids(PROMPT), start=0, end=512)
    stores = LMCacheMPWorkerAdapter._build_store_kv_events(adapter, key)
    eviction = CacheRemoveEvent(stores[-1].block_hashes, stores[-1].medium)
    return [(publish(stores), 512), (publish([eviction]), 256)]


def hicache_steps() -> Steps:
    from sglang.srt.disaggregation.kv_events import KVEventBatch, StorageMedium
    from sglang.srt.mem_cache.events import KVCacheEventRecorder
    from sglang.srt.mem_cache.radix_cache import RadixKey, TreeNode

    nodes = [TreeNode()]
    for tokens in [PROMPT[:256], PROMPT[256:512]]:
        node = TreeNode()
        node.parent, node.key = nodes[-1], RadixKey(array("q", tokens))
        nodes.append(node)
    _root, head, tail = nodes

    # SGLang 1.0.1 defines EXTERNAL, but none of its storage backends reports it.
    gpu, host, shared = StorageMedium.GPU, StorageMedium.CPU, StorageMedium.EXTERNAL
    recorder = KVCacheEventRecorder(enabled=True, page_size=BLOCK_SIZE)
    store, remove = recorder.record_store, recorder.record_remove
    steps: Steps = []
    for operations, num_cached in [
        ([(store, head, gpu), (store, tail, gpu), (store, head, host), (store, tail, host)], 512),
        ([(remove, tail, gpu), (remove, head, gpu)], 512),
        ([(remove, tail, host)], 256),
        ([(store, head, shared), (store, tail, shared), (remove, head, host)], 512),
        ([(remove, tail, shared)], 256),
    ]:
        for operation, node, medium in operations:
            operation(node, medium)
        steps.append((KVEventBatch(ts=0.0, events=recorder.take()), num_cached))
    return steps


if __name__ == "__main__":
    name = sys.argv[1]
    steps = {"lmcache": lmcache_steps, "hicache": hicache_steps}[name]()

    # As in `harness/hit_prediction.py`: a prompt, its cached tokens, and the events that follow.
    batches = [[msgspec.msgpack.encode(batch)] for batch, _ in steps]
    hits = [num_cached for _, num_cached in steps]
    rows = [(PROMPT, *row) for row in zip([0, *hits], [*batches, []], strict=True)]
    (RECORDINGS / f"{name}.msgpack").write_bytes(msgspec.msgpack.encode((BLOCK_SIZE, rows)))
