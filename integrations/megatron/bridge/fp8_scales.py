"""Selects the state of FP8's delayed scaling for a checkpoint of adapters; see `router_buffers.py`.

Frozen layers update their scales and amax histories too. Bridge's filter drops them, as it does all extra state.
"""

from typing import Any

from ..checkpoints.fp8_pickles import is_refused_by_user
from ..checkpoints.fp8_state import has_unloadable_experts
from ..checkpoints.perdure_writer.version_checks import chunk_names
from ..checkpoints.writer_choice import has_delayed_scaling

EXTRA_STATE = "_extra_state"
"""In a layer of grouped experts, the number of the expert follows."""
ADAPTER = ".adapter."
WRAPPED = "to_wrap"
"""Where Bridge's `AdapterWrapper` has the frozen layer. Its state dict omits that name, but a load needs it."""


def keeps_fp8_scales(options: Any) -> bool:
    """Whether a model has such a state, and could load it. options: its block, with `mixed_precision` applied"""
    return has_delayed_scaling(options) and not has_unloadable_experts(options) and not is_refused_by_user()


def add_fp8_scales(whole: dict[str, Any], filtered: dict[str, Any]) -> list[tuple[str, str, Any]]:
    """Put the frozen layers' state back into a filtered state dict. Return the chunk, name and entry of each."""
    added: list[tuple[str, str, Any]] = []
    for chunk in chunk_names(whole):
        adapted = {name.partition(ADAPTER)[0] for name in whole[chunk] if ADAPTER in name}
        for name, entry in whole[chunk].items():
            layer, _, attribute = name.rpartition(".")
            if attribute.startswith(EXTRA_STATE) and ADAPTER not in name and name not in filtered[chunk]:
                loaded_name = f"{layer}.{WRAPPED}.{attribute}" if layer in adapted else name
                filtered[chunk][loaded_name] = entry
                added.append((chunk, loaded_name, entry))
    return added
