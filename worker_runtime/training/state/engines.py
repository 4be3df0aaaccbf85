"""What a DeepSpeed engine brings into a state. `checkpoint_io/state/engines.py` saves it."""

from typing import Any

from ....checkpoint_io.deepspeed_engines import is_engine, is_wrapping_optimizer, members_of


def deepspeed_members(value: object) -> dict[str, Any] | None:
    """Return the optimizers and schedulers that are saved with an object of DeepSpeed, or None for any other value."""
    if is_engine(value):
        return members_of(value)
    return {} if is_wrapping_optimizer(value) else None
