"""Stands in for SGLang's compiled kernels, which are published only for GPUs.

SGLang imports the kernels unconditionally, but its PyTorch-native code path calls none of them.
Every kernel raises, so a test cannot pass on made-up results.
"""

import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, NoReturn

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


class _Operators:
    def __getattr__(self, name: str) -> Callable[..., None]:
        if name in ("init_cpu_threads_env", "initialize"):
            return lambda *_: None
        if name.endswith("_cpu"):
            return __getattr__(name)
        raise AttributeError(name)


sys.meta_path.append(_SubmoduleImporter())
torch.ops.sgl_kernel = _Operators()
