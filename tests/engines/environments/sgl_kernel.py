"""Stands in for SGLang's compiled kernels, which are published only for GPUs.

SGLang imports the kernels unconditionally, but its PyTorch-native code path calls only the random
number generator for seeded sampling. Every other kernel raises.
"""

import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType, SimpleNamespace
from typing import Any, NoReturn

import numpy
import torch

__path__: list[str] = []


def __getattr__(name: str) -> Callable[..., NoReturn]:
    if name.startswith("__"):
        raise AttributeError(name)

    def kernel(*_args: object, **_kwargs: object) -> NoReturn:
        raise NotImplementedError(f"sgl_kernel.{name} is a stub")

    return kernel


class _SubmoduleImporter:
    def find_spec(self: Any, name: str, *_: object) -> ModuleSpec | None:
        # SGLang has a fallback for `scalar_type`.
        if name.startswith("sgl_kernel.") and name != "sgl_kernel.scalar_type":
            return ModuleSpec(name, self, is_package=True)
        return None

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = __getattr__


def _random_bits(seeds: torch.Tensor, positions: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
    """Returns 32 bits for each sequence and token ID, determined by the seed and the position."""
    keys = zip(seeds.tolist(), positions.tolist(), strict=True)
    rows = [numpy.random.default_rng(key).integers(2**32, size=len(ids)) for key in keys]
    return torch.from_numpy(numpy.stack(rows))


class _Operators:
    murmur_hash32_cpu = SimpleNamespace(default=_random_bits)

    def __getattr__(self, name: str) -> Callable[..., None]:
        if name in ("init_cpu_threads_env", "initialize"):
            return lambda *_: None
        if name.endswith("_cpu"):
            return __getattr__(name)
        raise AttributeError(name)


def _without_pinning(factory: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    return lambda *args, pin_memory=False, **kwargs: factory(*args, **kwargs)


sys.meta_path.append(_SubmoduleImporter())
torch.ops.sgl_kernel = _Operators()

# SGLang's LoRA layers always pin host memory, which requires an accelerator.
torch.Tensor.pin_memory = lambda tensor: tensor
torch.tensor = _without_pinning(torch.tensor)
torch.zeros = _without_pinning(torch.zeros)
# So does the buffer of routed experts.
torch.cuda.cudart = lambda: SimpleNamespace(cudaHostRegister=lambda *_: 0)
