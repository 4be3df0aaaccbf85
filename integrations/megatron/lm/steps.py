"""Reads Megatron-LM's current and last step, which each version keeps in other places.

| Version | Set by the load | Advanced by the loop |
|---|---|---|
| 0.19 | `args.iteration` | `args.curr_iteration`, before each step |
| 0.20 | `args.iteration` | the same, and `TrainState.iteration`, which starts at 0 even after a load |
| from 0.21 | `TrainState.iteration` | the same |

No version number is compared, because most users run a checkout whose number says little.
"""

from ..protocols import TrainOptions
from .options import global_variable

SAMPLE_COUNTS = ("consumed_train_samples", "skipped_train_samples", "consumed_valid_samples")


def finished_steps() -> int:
    """Return the number of finished steps, between two steps. The counters that a version neglects are lower."""
    args = global_variable("_GLOBAL_ARGS")
    counts = [getattr(each, "iteration", 0) for each in (args, global_variable("_GLOBAL_TRAIN_STATE"))]
    # `curr_iteration` is 0 both before and after a training's first step.
    if hasattr(args, "curr_iteration") and getattr(args, "consumed_train_samples", 0):
        counts.append(args.curr_iteration + 1)
    return max(counts)


def consumed_validation_samples() -> int:
    """Return that count. As with the steps, a counter that a version neglects is lower."""
    holders = (global_variable("_GLOBAL_ARGS"), global_variable("_GLOBAL_TRAIN_STATE"))
    return max(getattr(each, "consumed_valid_samples", 0) for each in holders)


def last_step(train: TrainOptions) -> int | None:
    """Return the step after which the training ends. With a batch size schedule, it may be None until the model exists.

    With --train-samples, versions before 0.21 derive that step late, and only in their arguments.
    """
    if train.train_iters is not None:
        return train.train_iters
    args = global_variable("_GLOBAL_ARGS")
    derived: int | None = getattr(args, "train_iters", None)
    has_schedule = getattr(train, "step_batch_size_schedule", None)
    if derived is None and train.train_samples and not has_schedule:
        return train.train_samples // train.global_batch_size
    return derived


def correct_train_state(step: int) -> None:
    """Give the `TrainState` of version 0.20 the true counts before it is saved, because later versions load them."""
    state = global_variable("_GLOBAL_TRAIN_STATE")
    if state is None or hasattr(state, "resume_iteration"):
        return
    state.iteration = step
    for name in SAMPLE_COUNTS:
        setattr(state, name, getattr(global_variable("_GLOBAL_ARGS"), name))
