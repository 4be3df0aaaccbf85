"""Finds models whose host memory outlives their round, so that the process is replaced before it runs out of memory.

The host has no figure for its tensors like that of a GPU (`gpu_memory.py`), so the storages of parameters are watched.
The model itself is not, because an optimizer or a stored loss also keeps its memory alive. Rules:

1. Only what a round creates counts, so a model that is built outside the training function never does.
2. One old copy may be held by a cache, or by a variable that each round overwrites. It is a leak only if the next round
   might not fit beside it. Copies from two rounds grow with every fault.
3. A garbage collection takes longer than most recoveries. It runs only if rule 2 would otherwise replace the process.

This module never imports torch.
"""

import gc
import sys
import weakref
from collections import Counter
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any

from ....protocol.host.memory import room
from ....protocol.host.text import size
from ....protocol.patching.patches import Patches
from ...shared.watched_memory import LEAKED_COPIES, KeptMemory, WatchedMemory, storages_of
from .frozen_heap import FROZEN_HEAP

MODULES = "torch.nn.modules.module"
OPTIMIZER = ("torch.optim.optimizer", "Optimizer.add_param_group")

GARBAGE_COPIES = 4
"""Replaces `LEAKED_COPIES` as the reason for a collection, once a collection has freed the old copies."""
LEAST_BYTES = 16 << 20
"""Old parameters of a smaller total size are not worth a garbage collection or a new process."""
ADVICE = "remove the global variable, hook or cache that refers to the model, its optimizer or a loss"
HOST_FACTOR = 8
"""Training on the host is assumed to need this multiple of the size of the parameters."""


class RoundLeaks:
    """The modules and optimizers that the rounds of one resilient function create."""

    def __init__(self) -> None:
        self._patches = Patches()
        # By id, because a module may define equality. Parameters cannot be tracked: torch refuses to swap a tensor
        # that has a weak reference.
        self._modules: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._optimizers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self._memory = WatchedMemory()
        self._copies = LEAKED_COPIES

    def watch(self, module: ModuleType) -> None:
        """Start tracking new modules. `module` is the one that `MODULES` names."""
        handle = module.register_module_parameter_registration_hook(self._note_module)
        self._patches.callback(handle.remove)

    def _note_module(self, module: Any, name: str, parameter: object) -> None:
        if not sys.modules["torch"].compiler.is_compiling():
            self._modules[id(module)] = module

    def note_optimizer(self, optimizer: object) -> None:
        """Call this after the method that `OPTIMIZER` names. It finds the models that were copied or unpickled."""
        if not sys.modules["torch"].compiler.is_compiling():
            self._optimizers[id(optimizer)] = optimizer

    def unwatch(self) -> None:
        self._patches.close()

    def end_round(self, round: int) -> None:
        """Record the memory of what the round has created. Call this before the frames of its error are cleared."""
        modules = list(self._modules.values())
        optimizers = list(self._optimizers.values())
        self._modules.clear()
        self._optimizers.clear()
        for each in modules:
            self._memory.add(round, type(each).__name__, storages_of(each.__dict__.get("_parameters", {}).values()))
        for each in optimizers:
            groups: Any = each.__dict__.get("param_groups", ())
            self._memory.add(round, "", storages_of(p for group in groups for p in group["params"]))

    def find(self, node_ranks: int, collect: Callable[[], object]) -> str:
        """Return why the process must be replaced, or an empty string. `collect` runs a garbage collection."""
        if not self._reason(self._copies, node_ranks):
            return ""
        reason = ""
        for _ in range(2):  # the first collection may free autograd's nodes, which hold further cycles
            collect()
            if not (reason := self._reason(LEAKED_COPIES, node_ranks)):
                self._copies = GARBAGE_COPIES
                break
        if reason and FROZEN_HEAP.is_frozen:
            FROZEN_HEAP.thaw()  # a frozen cycle may hold the memory
            return self.find(node_ranks, collect)
        return reason

    def outside_bytes(self, gpu: int) -> int:
        """Return the size of the parameters on a GPU that no round has created. This searches all objects."""
        kind = sys.modules["torch"].nn.Parameter
        parameters = [each for each in gc.get_referrers(kind) if type(each) is kind and each.is_cuda]
        storages = {id(each): each for each in storages_of(parameters) if each.device.index == gpu}
        return sum(each.nbytes() for each in storages.values() if not self._memory.has(each))

    def advice(self) -> str:
        """Return advice for a leak of GPU memory if old parameters are part of it, or else an empty string."""
        kept = [each for each in self._memory.alive() if not each.is_on_host]
        return f"; an earlier round's model is alive ({_describe(kept)}): {ADVICE}" if kept else ""

    def _reason(self, copies: int, node_ranks: int) -> str:
        kept = [each for each in self._memory.alive() if each.is_on_host]
        rounds = Counter[int]()
        for each in kept:
            rounds[each.round] += each.nbytes
        if rounds.total() < LEAST_BYTES:
            return ""
        # A large model that one round has cached, and a few bytes from the others, are no growth.
        grows = len(rounds) >= copies and rounds.total() - max(rounds.values()) >= LEAST_BYTES / 2
        if not grows and rounds.total() * HOST_FACTOR * node_ranks <= room().nbytes:
            return ""
        what = f"the models of {len(rounds)} earlier rounds" if grows else "an earlier round's model"
        return f"it keeps {what} alive ({_describe(kept)}), so memory could run out; {ADVICE}"


def _describe(kept: Sequence[KeptMemory]) -> str:
    layers = Counter[str]()
    for each in kept:
        layers[each.name] += each.nbytes
    layer = next((f", mostly in {name} layers" for name, _ in layers.most_common(1) if name), "")
    return f"{size(layers.total())} of parameters{layer}"
