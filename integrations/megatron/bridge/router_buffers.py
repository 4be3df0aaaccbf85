"""Keeps the routers' buffers, and with them FP8's scales (`fp8_scales.py`), in Bridge's checkpoints of adapters.

Megatron balances the experts by updating these buffers after each backward pass, even in a frozen router. Bridge's
filter for PEFT drops `expert_bias` up to version 0.6, and the buffers of quantile balancing also in later versions.
All saves and loads of adapters pass through that filter, so the buffers are added there. perdure's writer adds them
itself, because a rescue builds its state after the round's patches have ended.

Plain Bridge and earlier releases of perdure have saved no such buffers, and a load must not ask for what is absent.
Where Megatron reads a checkpoint, its metadata shows what it has. Where perdure restores one, its `Origin` does.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from typing import Any

from ....protocol.patching.patches import Call, Patches
from ..checkpoints.origin import Origin, ResumeCandidate
from ..checkpoints.perdure_writer.version_checks import CHECKPOINTING, chunk_names
from ..protocols import Config
from .fp8_scales import EXTRA_STATE, add_fp8_scales, keeps_fp8_scales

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
        self._restored: Origin | None = None
        """The origin of the checkpoint that perdure is restoring, if any."""
        self._added: list[tuple[str, str, Any]] = []
        """What was added to the latest result of the filter."""

    def connect(self, patches: Patches, config: Config) -> None:
        patches.wrap(import_module(CHECKPOINTING), FILTER, partial(self._filter, config))
        patches.intercept(import_module(DIST_CHECKPOINTING), "load", self._drop_absent)

    @contextmanager
    def resuming_from(self, chosen: ResumeCandidate) -> Generator[None]:
        if not chosen.root:
            self._restored = chosen.origin or Origin()
        try:
            yield
        finally:
            self._restored = None

    def _filter(
        self, config: Config, original: Callable[..., Any], state_dict: dict[str, Any], *args: Any, **kwargs: Any
    ) -> Any:
        kept = original(state_dict, *args, **kwargs)
        self._added = []
        if self._restored is None or self._restored.has_router_buffers:
            self._added += add_router_buffers(state_dict, kept)
        if keeps_fp8_scales(config.model) and (self._restored is None or self._restored.has_fp8_scales):
            self._added += add_fp8_scales(state_dict, kept)
        return kept

    def _drop_absent(self, call: Call) -> None:
        state = call.get(0, "sharded_state_dict")
        asked = [(chunk, name) for chunk, name, entry in self._added if state.get(chunk, {}).get(name) is entry]
        if not asked:
            return
        core = import_module(DIST_CHECKPOINTING)
        directory = call.get(1, "checkpoint_dir")
        saved = set(core.load_tensors_metadata(directory))
        if any(EXTRA_STATE in name for _, name in asked):
            with suppress(ValueError):  # Megatron cannot parse all keys of perdure's writer, which saves no scales
                saved.update(core.serialization.load_sharded_metadata(directory))
        for chunk, name in asked:
            entry = state[chunk][name]
            if getattr(entry, "unique_key", entry.key) not in saved:
                del state[chunk][name]
