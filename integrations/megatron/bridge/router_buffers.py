"""Keeps the routers' buffers in Bridge's checkpoints of adapters.

Megatron balances the experts by updating these buffers after each backward pass, even in a frozen router. Bridge's
filter for PEFT drops `expert_bias` up to version 0.6, and the buffers of quantile balancing also in later versions.
All saves and loads of adapters pass through that filter, so the buffers are added there. perdure's writer adds them
itself, because a rescue builds its state after the round's patches have ended.

Plain Bridge and earlier releases of perdure have saved no such buffers, and a load must not ask for what is absent.
Where Megatron reads a checkpoint, its metadata shows what it has. Where perdure restores one, its `Origin` does.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from ....protocol.patching.patches import Call, Patches
from ..checkpoints.origin import ResumeCandidate
from ..checkpoints.perdure_writer.version_checks import CHECKPOINTING, chunk_names

FILTER = "apply_peft_adapter_filter_to_state_dict"
DIST_CHECKPOINTING = "megatron.core.dist_checkpointing"
BUFFERS = (".expert_bias", ".qb_beta", ".qb_bin_bounds")
"""The endings of the buffers' names."""


def add_router_buffers(whole: dict[str, Any], filtered: dict[str, Any]) -> list[tuple[str, str, Any]]:
    """Put the buffers of a state dict back into its filtered form. Return the chunk, name and entry of each."""
    added: list[tuple[str, str, Any]] = []
    for chunk in chunk_names(whole):
        for name, entry in whole[chunk].items():
            if name.endswith(BUFFERS) and name not in filtered[chunk]:
                filtered[chunk][name] = entry
                added.append((chunk, name, entry))
    return added


class RouterBuffers:
    """The routers' buffers in one round with PEFT."""

    def __init__(self) -> None:
        self._are_wanted = True
        self._added: list[tuple[str, str, Any]] = []
        """What was added to the latest result of the filter."""

    def connect(self, patches: Patches) -> None:
        patches.wrap(import_module(CHECKPOINTING), FILTER, self._filter)
        patches.intercept(import_module(DIST_CHECKPOINTING), "load", self._drop_absent)

    @contextmanager
    def resuming_from(self, chosen: ResumeCandidate) -> Generator[None]:
        is_read_by_megatron = bool(chosen.root)
        self._are_wanted = is_read_by_megatron or (chosen.origin is not None and chosen.origin.has_router_buffers)
        try:
            yield
        finally:
            self._are_wanted = True

    def _filter(self, original: Callable[..., Any], state_dict: dict[str, Any], *args: Any, **kwargs: Any) -> Any:
        kept = original(state_dict, *args, **kwargs)
        self._added = add_router_buffers(state_dict, kept) if self._are_wanted else []
        return kept

    def _drop_absent(self, call: Call) -> None:
        state = call.get(0, "sharded_state_dict")
        asked = [(chunk, name) for chunk, name, entry in self._added if state.get(chunk, {}).get(name) is entry]
        if not asked:
            return
        saved = import_module(DIST_CHECKPOINTING).load_tensors_metadata(call.get(1, "checkpoint_dir"))
        for chunk, name in asked:
            if state[chunk][name].key not in saved:
                del state[chunk][name]
