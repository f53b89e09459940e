"""Moves a CPU KV cache into a memfd that the node can map."""

import ctypes
import fcntl
import mmap
import os

import torch

# Python builds that target an old glibc, such as conda's, omit `os.memfd_create` and these flags.
_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2
_F_ADD_SEALS = 1033
_F_SEAL_SHRINK = 2
_F_SEAL_GROW = 4


def move_to_memfd(*storages: torch.UntypedStorage) -> int:
    """Moves unused, zeroed `storages` back to back into one file, and returns its descriptor."""
    size = sum(storage.nbytes() for storage in storages)
    libc = ctypes.CDLL(None, use_errno=True)
    fd: int = libc.memfd_create(b"engine-kv-cache", _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if fd < 0:
        raise OSError(ctypes.get_errno(), "memfd_create failed")
    os.ftruncate(fd, size)
    # A file that shrinks would crash the node with SIGBUS.
    fcntl.fcntl(fd, _F_ADD_SEALS, _F_SEAL_SHRINK | _F_SEAL_GROW)

    memory = mmap.mmap(fd, size)
    offset = 0
    for storage in storages:
        shared = torch.frombuffer(memory, dtype=torch.uint8, offset=offset, count=storage.nbytes())
        # Unlike `Tensor.set_`, swapping the storage's pointer redirects every existing view.
        storage._swap_data_ptr_(shared.untyped_storage())
        # Free the old memory before faulting in the new.
        del shared
        storage.fill_(0)
        offset += storage.nbytes()
    return fd
