"""Refuses a changed model in a resume that a framework loads by itself.

The states are compared only after the load has failed, because a script's hooks may make different states fit.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from ....protocol.checkpoints import SaveId
from ...rank.round import Round


def model_misfits(model: Any, saved: Mapping[str, Any]) -> list[str]:
    """Describe the entries whose names or shapes differ between `model` and its saved state dict."""
    present = model.state_dict()
    misfits = [f"{name!r} is in the model, and was not saved" for name in present if name not in saved]
    for name, value in saved.items():
        if name not in present:
            misfits.append(f"{name!r} was saved, and is not in the model")
            continue
        shape = _shape_of(present[name])
        if shape is not None and shape != _shape_of(value):
            misfits.append(f"{name!r} has the shape {shape}, and was saved with {_shape_of(value)}")
    return misfits


def _shape_of(value: Any) -> tuple[int, ...] | None:
    try:
        return tuple(value.shape)
    except (AttributeError, RuntimeError):  # a module's extra state, or a lazy parameter
        return None


def optimizer_misfits(optimizers: Sequence[Any], saved: Sequence[Any]) -> list[str]:
    """Describe the optimizers whose parameter groups have other sizes than in their saved state dicts."""
    misfits: list[str] = []
    for number, (optimizer, state) in enumerate(zip(optimizers, saved, strict=False)):
        sizes = [len(group["params"]) for group in optimizer.param_groups]
        saved_sizes = [len(group["params"]) for group in state.get("param_groups", ())]
        if saved_sizes and sizes != saved_sizes:
            misfits.append(f"optimizer {number} has groups of {sizes} parameters, and was saved with {saved_sizes}")
    return misfits


def refuse_misfits(round: Round, step: int, misfits: list[str]) -> None:
    """Raise StateMismatch for the checkpoint of `step`, if there are any `misfits`."""
    from ....checkpoint_io.restore.plan import StateMismatch  # it imports torch

    if misfits:
        fix = "the model has changed, so undo the change, or give the new training another save directory"
        save = SaveId(step, 0, 0) if round.resume is None else round.resume.save
        raise StateMismatch(save, [fix, *misfits])
