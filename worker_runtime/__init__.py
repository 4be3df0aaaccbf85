"""What a trainer imports: `resilient` for its training function, and the `Round` that the function gets.

torch is never imported from here, only used if the trainer has imported it; what comes from `results/` needs it.
`agent/` is a process of its own, which shares with the ranks what is in `shared/`.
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
    "NotSupervised": "rank.supervision",
    "Round": "rank.round",
    "RoundInterrupted": "rank.interrupt",
    "SeenSamples": "results.samples",
    "determinism_probe": "results.probe",
    "require": "rank.supervision",
    "resilient": "rank.entry",
    "update_rms": "results.update",
}

if TYPE_CHECKING:
    from .rank.entry import resilient
    from .rank.interrupt import RoundInterrupted
    from .rank.round import Round
    from .rank.supervision import NotSupervised, require
    from .results.probe import determinism_probe
    from .results.samples import SeenSamples
    from .results.update import update_rms


def __getattr__(name: str) -> Any:
    # Imported when it is used: the agent needs other modules of this package, and none of these.
    if name in _HOMES:
        from importlib import import_module

        return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
