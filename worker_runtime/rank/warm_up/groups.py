"""Process groups for a warm-up, which behave as if every rank held this rank's data, and do not communicate.

The script names its usual backend, address and store. None of them is used, but `get_backend` returns that name.
This module imports torch, so it is loaded only once the script has imported `torch.distributed`.
"""

import inspect
import os
import sys
from collections.abc import Callable, Iterator
from importlib import import_module
from typing import Any

import torch

from .broadcasts import replay_broadcast
from .confinement import Confinement

OPTIONAL_INTERNALS = (
    *("_BackendPlugin", "_create_internal", "_create_work_from_future", "_plugins", "_register_backend"),
    *("_rendezvous_helper", "_set_default_backend"),
)
"""Without one of these, the warm-up fails, and the spare stays cold."""

_c10d: Any = import_module("torch.distributed.distributed_c10d")
_bindings: Any = import_module("torch._C._distributed_c10d")
FAKE = "fake"


class _LoneGroup(_bindings.ProcessGroup):
    """A group on torch's fake backend, which gathers and scatters copies of the input, and does nothing else."""

    def __init__(self, rank: int, size: int, devices: list[str]) -> None:
        group: Any = super()
        group.__init__(rank, size)
        fake = _bindings.FakeProcessGroup
        backend = getattr(fake, "_create_internal", fake)(rank, size)
        custom = _bindings.ProcessGroup.BackendType.CUSTOM
        group._set_default_backend(custom)
        for device in devices:
            group._register_backend(torch.device(device), custom, backend)
        self._size = size

    def allreduce(self, tensors: Any, opts: Any = None) -> Any:
        if isinstance(tensors, torch.Tensor):
            tensors = [tensors]
        is_sum = opts is None or getattr(opts, "reduceOp", opts) == _bindings.ReduceOp.SUM
        for tensor in tensors:
            if is_sum and tensor.dtype is not torch.bool:
                tensor.data.mul_(self._size)
        return _finished(tensors)

    def recv(self, tensors: Any, source: int, tag: int) -> Any:
        for tensor in tensors:
            tensor.data.zero_()
        return _finished(tensors)

    def monitored_barrier(self, *_: object, **__: object) -> None:
        """Do nothing. The fake backend refuses this call."""


def _finished(result: object) -> Any:
    """Return a finished operation with a result, which DDP needs."""
    future: Any = torch.futures.Future[Any]()
    future.set_result(result)
    return _bindings._create_work_from_future(future)


def install(confinement: Confinement) -> None:
    """Make all new process groups fake, and keep the process from any store, until `confinement` is closed."""
    distributed: Any = sys.modules["torch.distributed"]
    confinement.redirect(_c10d, "_new_process_group_helper", _create_group)
    confinement.redirect(import_module("torch.distributed.rendezvous"), "_rendezvous_helper", _meet_nobody)
    for kind in (distributed.TCPStore, distributed.FileStore):
        confinement.refuse_method(kind, "__init__", f"open a {kind.__name__}")
    confinement.redirect_copies(_c10d, "broadcast_object_list", replay_broadcast)


def _create_group(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    call = inspect.signature(original).bind(*args, **kwargs)
    named = call.arguments["backend"]
    config = _c10d.BackendConfig(named)

    def create(store: object, rank: int, size: int, timeout: object) -> _LoneGroup:
        return _LoneGroup(rank, size, list(config.get_device_backend_map()))

    call.arguments.update(backend=_c10d.Backend(FAKE), backend_options=None, device_id=None)
    # `register_backend` would change which backend torch chooses for later, real groups.
    plugins = _c10d.Backend._plugins
    before = plugins.copy()
    plugins[FAKE.upper()] = _c10d.Backend._BackendPlugin(create, extended_api=False)
    try:
        group, store = original(*call.args, **call.kwargs)
    finally:
        plugins.clear()
        plugins.update(before)
    if isinstance(group, _LoneGroup):
        _c10d._world.pg_map[group] = (named, store)
        _c10d._world.pg_backend_config[group] = str(config)
    return group, store


def _meet_nobody(original: object, url: str, rank: int, world_size: int | None, **_: object) -> Iterator[Any]:
    if rank < 0:
        rank = int(os.environ["RANK"])
    if world_size is None or world_size < 0:
        world_size = int(os.environ["WORLD_SIZE"])
    yield _bindings.HashStore(), rank, world_size
