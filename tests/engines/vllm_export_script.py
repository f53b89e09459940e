"""Exports vLLM's own extensible buffer on the driver emulator, in the order of a worker's start.

Runs in vLLM's environment, whose CPU build has no CUDA tensors, so views and configuration are
stand-ins. The node is a thread that counts descriptors. The argument is the node's socket.
"""

import os
import socket
import sys
import threading
from types import SimpleNamespace as Fields
from unittest.mock import patch

import torch
from cuda_driver import Driver
from vllm import platforms
from vllm.config.kv_transfer import KVCacheAccess
from vllm.utils.extensible_tensor import ExtensibleTensor

from starling.connector.gpu_reservation import NODE_BYTES
from starling.vllm import export
from starling.vllm.layout import Layer, PageFormat

MIB = 1 << 20
LAYER_CAPACITY = 8 * MIB
LAYER_BYTES = 3 * MIB


def make_config(is_extensible=True, layout="LBHNC", device="cuda"):
    return Fields(
        device_config=Fields(device_type=device),
        kv_transfer_config=Fields(kv_connector_extra_config={"socket": sys.argv[1]}),
        parallel_config=Fields(data_parallel_index=0, rank=0),
        speculative_config=None,
        cache_config=Fields(
            enable_extensible_kv_cache=is_extensible,
            kv_cache_layout=layout,
            gpu_memory_utilization=None,
            block_size=16,
            user_specified_block_size=False,
            get_resolved_kv_cache_layout=lambda: Fields(name=layout),
        ),
    )


def declare_access(config):
    with patch("vllm.config.get_current_vllm_config_or_none", return_value=config):
        return export.declare_access()


def make_view(address):
    device = Fields(type="cuda")
    storage = Fields(data_ptr=lambda: address, nbytes=lambda: LAYER_BYTES, device=device)
    return Fields(untyped_storage=lambda: storage)


def act_as_node(connection, held, has_mapped):
    while True:
        message, fds, _, _ = socket.recv_fds(connection, 1, 1)
        held.extend(fds)
        while message == b"u" and held:
            os.close(held.pop())
        if not fds:
            connection.sendall(message)
            has_mapped.set()


def check_export():
    driver = Driver()
    driver.use_gpu(0)
    free = driver.free_bytes()

    # vLLM would refuse to start with `EXPORTS_FD` at each of these points.
    undecided = [None, make_config(layout=None), make_config(False), make_config(device="cpu")]
    assert {declare_access(config) for config in undecided} == {KVCacheAccess.IN_PROCESS}
    assert driver.free_bytes() == free

    config = make_config()
    assert {declare_access(each) for each in (config, config, None)} == {KVCacheAccess.EXPORTS_FD}
    assert driver.free_bytes() == free - NODE_BYTES

    buffer = ExtensibleTensor(
        2 * LAYER_CAPACITY,
        device=torch.device("cuda", 0),
        segment_capacities=[LAYER_CAPACITY] * 2,
        export_handle_types=1,
    )
    buffer.resize_segments_([LAYER_BYTES] * 2)
    start = buffer._buffer.base_ptr
    views = {"a": make_view(start), "b": make_view(start + LAYER_CAPACITY)}
    layers = [Layer(name, 0, 64, 1024, PageFormat([], 1, [])) for name in views]

    rank = export.export_cache(config, layers, views)

    assert rank.memory["cuda"]["chunk_sizes"] == [4 * MIB] * 2
    assert [layer.offset for layer in rank.layers] == [64, 4 * MIB + 64]
    assert driver.free_bytes() == free - 8 * MIB

    connection = socket.socket(socket.AF_UNIX)
    connection.connect(rank.memory["cuda"]["socket"])
    held, has_mapped = [], threading.Event()
    threading.Thread(target=act_as_node, args=(connection, held, has_mapped), daemon=True).start()
    assert has_mapped.wait(60) and len(held) == 2

    export.withdraw_cache()
    buffer.release_physical()
    assert driver.free_bytes() == free

    buffer.resize_segments_([LAYER_BYTES] * 2)
    export.restore_cache()
    assert len(held) == 2


def choose_layout(is_blackwell=True, num_heads=1, window=None, is_hybrid=False):
    config = make_config()
    config.model_config = Fields(
        use_mla=False,
        is_hybrid=is_hybrid,
        dtype=torch.bfloat16,
        get_sliding_window=lambda: window,
        get_num_kv_heads=lambda parallel: num_heads,
        get_head_size=lambda: 128,
    )
    gpu = Fields(is_cuda=lambda: True, is_device_capability_family=lambda family: is_blackwell)
    with patch.object(platforms, "current_platform", gpu):
        return export.choose_layout(config)


with (
    patch("torch.accelerator.is_available", return_value=True),
    patch("torch.accelerator.current_device_index", return_value=0),
    patch("torch.accelerator.synchronize"),
    patch("torch.cuda.get_device_capability", return_value=(9, 0)),
    patch.object(export.connector_utils, "get_current_attn_backends", return_value=[]),
):
    check_export()

assert choose_layout() == "BLHNC"
for change in ({"is_blackwell": False}, {"num_heads": 4}, {"window": 128}, {"is_hybrid": True}):
    assert choose_layout(**change) == "LBHNC", change
