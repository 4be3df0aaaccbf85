"""Replaces functions of torch while a resilient function runs: these three, and those of `waits.py`.

- `_new_process_group_helper`: the sockets that it opens are those that an abort shuts down (see `gloo`). The group
  keeps the timeout that the trainer has asked for.
- `_create_c10d_store`: torch's client tries to connect in C++ for 5 to 30 minutes, where no signal is handled. It gets
  short attempts instead, one after the other, so that an interrupt can come between them.
- `DistributedDataParallel.__init__`: the model lets go of its process group last, or the function may never return.

`torch.compile` is told to leave our code alone: it would compile whatever runs below a function of the trainer's.

Each is replaced when the trainer has imported its module, and restored afterwards. If another package has
replaced them meanwhile they stay, and only pass calls on. torch is never imported from here.
"""

import codecs
import functools
import importlib.machinery
import math
import os
import re
import socket
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from types import ModuleType
from typing import Any, cast

from ...protocol.config.rules import ConfigurationError
from ...protocol.settings import Settings
from ..shared.environment_rules import LEGACY_BACKENDS, NCCL2_BACKENDS, judge_process_group
from .gloo import GlooConnections
from .teardown import note_group

Maker = Callable[[Callable[..., Any]], Callable[..., Any]]
"""Makes the function that takes the place of another one."""

PIPELINE = re.compile(r"pipeline|(^|_)pp($|_)", re.IGNORECASE)
"""How trainers describe the groups of a pipeline: Megatron's PIPELINE_MODEL_PARALLEL_GROUP, mesh_pp of a DeviceMesh."""

HELPER = ("torch.distributed.distributed_c10d", "_new_process_group_helper")
STORE = ("torch.distributed.rendezvous", "_create_c10d_store")
DDP = ("torch.nn.parallel.distributed", "DistributedDataParallel.__init__")

COMPILER_RULES = "torch._dynamo.trace_rules"
"""The module that says which files `torch.compile` leaves alone."""

NOWHERE = ModuleType("nowhere")
"""Stands for a module or a class that there is not."""

ATTEMPT_S = 1.0
"""One attempt of torch's client to connect to the store."""
FIRST_RETRY_S = 0.001
LAST_RETRY_S = 0.2
"""First and longest pause between two looks whether the store is served."""

# Python imports this codec for its first connection. That takes 3 ms, for which all ranks would wait for a reserve.
codecs.lookup("idna")


class TorchHooks:
    """The replaced functions; they are in place between `install` and `remove`."""

    def __init__(
        self,
        watchers: Mapping[str, Callable[[ModuleType], object]] | None = None,
        note_nccl: Callable[[float], None] = lambda timeout_s: None,
        makers: Mapping[tuple[str, str], Maker] | None = None,
        note_stage: Callable[[int], None] = lambda stage: None,
    ) -> None:
        """
        watchers: functions by the name of a module; each is called with the module as soon as that is imported
        note_nccl: gets the timeout of each NCCL group, in seconds
        note_stage: gets the place of this rank in its pipeline, when the group for that is made
        makers: of further functions, by module and name; a method has its class before it (`Work.wait`)
        """
        self.connections: GlooConnections | None = None
        """Those of the present round; None between two rounds."""
        self._note_nccl = note_nccl
        self._note_stage = note_stage
        self._hard_s = math.inf
        self.on_missing: Callable[[str, str], None] = lambda module, name: None
        """Called with each function that cannot be replaced because this version of torch lacks it."""
        self.store_port = 0
        """The port of the round's store."""
        self.hosts_store = False
        """Whether this process serves that store until the round is over, whatever the trainer does with its own."""
        self._makers = {HELPER: self._around_helper, STORE: self._around_store, DDP: _around_ddp, **(makers or {})}
        self._wrapped: dict[tuple[str, str], tuple[Callable[..., Any], Callable[..., Any]]] = {}
        """The original and ours."""
        self._watchers = {COMPILER_RULES: _leave_us_alone, **(watchers or {})}

    def limit(self, settings: Settings) -> None:
        """Take the timeouts of the job."""
        self._hard_s = settings.hard_timeout

    def install(self) -> None:
        sys.meta_path.insert(0, self)
        for module in self._modules():
            if module in sys.modules:
                self._wrap(sys.modules[module])

    def _modules(self) -> list[str]:
        return [*(module for module, _ in self._makers), *self._watchers]

    def remove(self) -> None:
        if self in sys.meta_path:
            sys.meta_path.remove(self)
        for (name, attribute), (original, ours) in self._wrapped.items():
            owner, last = _owner(sys.modules.get(name), attribute)
            if owner.__dict__.get(last) is ours:
                setattr(owner, last, original)
        self._wrapped.clear()
        self.connections, self.store_port = None, 0

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        """Find the module as usual, and replace its functions when it has been executed."""
        if fullname not in self._modules():
            return None
        spec = importlib.machinery.PathFinder.find_spec(fullname, path, target)
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                self._wrap(module)

            spec.loader.exec_module = exec_module
        return spec

    def _wrap(self, module: ModuleType) -> None:
        for key, maker in self._makers.items():
            # A version of torch without this name works, too; an abort then finds fewer sockets.
            if key[0] != module.__name__ or key in self._wrapped or self not in sys.meta_path:
                continue
            owner, last = _owner(module, key[1])
            original: Callable[..., Any] | None = owner.__dict__.get(last)
            if original is not None:
                ours = maker(original)
                self._wrapped[key] = original, ours
                setattr(owner, last, ours)
            else:
                self.on_missing(*key)
        if module.__name__ in self._watchers and self in sys.meta_path:
            self._watchers[module.__name__](module)

    def _around_helper(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def helper(*args: Any, **kwargs: Any) -> Any:
            connections = self.connections
            if connections is None:
                return original(*args, **kwargs)
            with connections.opening():
                made = original(*args, **kwargs)
            if PIPELINE.search(str(kwargs.get("group_desc") or "")) and len(args) > 1 and isinstance(args[1], int):
                self._note_stage(args[1])
            group = _group_in(made)
            note_group(group)
            if timeout_s := check_nccl_group(made, self._hard_s):
                self._note_nccl(timeout_s)
            return made

        return helper

    def _around_store(self, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def create(
            hostname: str, port: int, rank: int, world_size: int, timeout: timedelta, *args: Any, **kwargs: Any
        ) -> Any:
            if port != self.store_port:
                return original(hostname, port, rank, world_size, timeout, *args, **kwargs)
            if rank == 0:
                # As under torchrun, rank 0 does not wait here for the others: torch would look for them every 10 ms.
                # But a store that only the trainer holds might be gone before the last rank comes.
                return original(hostname, port, rank, 1 if self.hosts_store else world_size, timeout, *args, **kwargs)
            deadline = time.monotonic() + timeout.total_seconds()
            while True:
                _wait_until_served(hostname, port, deadline)
                left = max(deadline - time.monotonic(), 0.001)
                attempt = timedelta(seconds=min(ATTEMPT_S, left))
                try:
                    store = original(hostname, port, rank, world_size, attempt, *args, **kwargs)
                except RuntimeError:
                    if time.monotonic() >= deadline:
                        raise
                    continue
                store.set_timeout(timeout)
                return store

        return create


def _group_in(made: Any) -> Any:
    """made: what torch's function has returned, mostly (group, store)"""
    return cast(Any, made)[0] if isinstance(made, tuple) else made


def _around_ddp(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def initialize(self: object, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        # After `destroy_process_group` the model has the last references to its group, and Python drops attributes in
        # order. If the reducer's is the last, it waits for gloo's threads with the GIL held, and they need that to free
        # the tensors of the last collective. The group's own Python object gives up the GIL for that wait.
        attributes = vars(self)
        if "process_group" in attributes:
            attributes["process_group"] = attributes.pop("process_group")

    return initialize


def _leave_us_alone(rules: Any) -> None:
    if hasattr(rules, "add"):
        rules.add(__name__.rpartition(".collectives.")[0])


def _owner(module: ModuleType | None, path: str) -> tuple[Any, str]:
    """Whose attribute `path` is, and its last name."""
    *classes, last = path.split(".")
    return functools.reduce(lambda owner, name: getattr(owner, name, NOWHERE), classes, module or NOWHERE), last


def check_nccl_group(made: Any, hard_s: float) -> float:
    """Refuse an NCCL group whose watchdog would end healthy processes before perdure does anything.

    made: what torch's function has returned
    hard_s: the setting hard_timeout
    Returns the group's timeout; 0 if it is none of NCCL. Raises ConfigurationError.
    """
    group: Any = cast(Any, made)[0] if isinstance(made, tuple) else made
    if not hasattr(group, "_get_backend"):
        return 0.0
    torch: Any = sys.modules["torch"]
    try:
        backend: Any = group._get_backend(torch.device("cuda"))
        name = str(backend.name())
    except (AttributeError, RuntimeError):
        return 0.0  # no backend for devices, or one that has no name
    # By name: since torch 2.15 `nccl` has another class.
    if name not in LEGACY_BACKENDS | NCCL2_BACKENDS:
        return 0.0
    timeout_s: float = backend.options._timeout.total_seconds()
    if wrong := judge_process_group(name, timeout_s, os.environ, Settings(hard_timeout=hard_s)):
        raise ConfigurationError(wrong)
    return timeout_s


def _wait_until_served(host: str, port: int, deadline: float) -> None:
    """Wait until `host:port` accepts a connection, or until the deadline: torch's client then raises the error."""
    pause = FIRST_RETRY_S
    while time.monotonic() < deadline:
        with suppress(OSError):
            socket.create_connection((host, port), timeout=max(deadline - time.monotonic(), 0.001)).close()
            return
        time.sleep(pause)  # not in an `except` block, whose end an interrupt would wait for
        pause = min(pause * 2, LAST_RETRY_S)
