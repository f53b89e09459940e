"""The warning about the connector's cost in KV capacity."""

from types import SimpleNamespace

from starling.vllm.releases import describe_capacity_cost

DEFAULTS = {"enable_extensible_kv_cache": False, "resolved_gpu_memory_utilization": 0.9}


def describe(device: str, **cache: object) -> str | None:
    config = SimpleNamespace(
        device_config=SimpleNamespace(device_type=device), cache_config=SimpleNamespace(**cache)
    )
    return describe_capacity_cost(config)


def test_lowered_default_is_reported_with_its_cost() -> None:
    assert "0.9 instead of 1.0 and the KV cache loses up to 10%" in str(
        describe("cuda", **DEFAULTS)
    )


def test_cache_that_the_user_sized_is_not_reported() -> None:
    for name in ("gpu_memory_utilization", "kv_cache_memory_bytes", "num_gpu_blocks_override"):
        assert describe("cuda", **DEFAULTS, **{name: 1}) is None


def test_engine_that_never_has_an_extensible_cache_is_not_reported() -> None:
    assert describe("cpu", **DEFAULTS) is None
    assert describe("cuda") is None
