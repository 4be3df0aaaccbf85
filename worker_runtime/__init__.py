"""The API for trainers: the `resilient` decorator, and the `Round` that it passes to the training function.

`rank/` and `collectives/` never import torch; they use it only if the trainer has imported it. `results/` requires
torch. `agent/` runs in a separate process, and `shared/` holds the code that both agent and ranks use.
"""

from typing import TYPE_CHECKING, Any

__all__ = [
    "NotSupervised",
    "Round",
    "RoundInterrupted",
    "SeenSamples",
    "determinism_probe",
    "require",
    "resilient",
    "update_rms",
]

_HOMES = {
    "NotSupervised": "rank.link.supervision",
    "Round": "rank.round",
    "RoundInterrupted": "rank.interrupts.interrupt",
    "SeenSamples": "results.samples",
    "determinism_probe": "results.probe",
    "require": "rank.link.supervision",
    "resilient": "rank.entry",
    "update_rms": "results.update",
}

if TYPE_CHECKING:
    from .rank.entry import resilient
    from .rank.interrupts.interrupt import RoundInterrupted
    from .rank.link.supervision import NotSupervised, require
    from .rank.round import Round
    from .results.probe import determinism_probe
    from .results.samples import SeenSamples
    from .results.update import update_rms


def __getattr__(name: str) -> Any:
    # Import lazily, because the agent uses this package but none of these modules.
    if name in _HOMES:
        from importlib import import_module

        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
