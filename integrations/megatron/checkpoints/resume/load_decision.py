"""Decides whether a round of Megatron resumes from a checkpoint, or does the *first load* of its training.

Options such as `finetune`, `load_optim`, `ckpt_step`, or a `load` other than `save`, say how a training begins.
Megatron would apply them again after every fault and requeue. So each checkpoint records them in its `Origin`. A
checkpoint with the current options was written after they took effect, and is resumed in full. Changed options take
effect once more.

`as_candidate` describes a checkpoint to the chooser (`training/boundary/checkpoint_choice.py`), and `judge` examines
the chosen one. These functions are pure, and serve both Bridge and Megatron-LM.
"""

from enum import Enum, auto

from .....protocol.training import start_time_of
from .....worker_runtime.training.boundary.checkpoint_choice import Candidate, Relation
from ..origin import Origin, ResumeCandidate

ROLLBACK_OPTIONS = {"ckpt_step", "rollback_id"}


class LoadDecision(Enum):
    """What a round does with the checkpoint that the chooser has found."""

    RESUME = auto()
    FIRST_LOAD = auto()
    REFUSE_SIBLING = auto()
    """The checkpoint belongs to another element of the job array."""
    REFUSE_INEXACT = auto()
    """The checkpoint lacks the optimizer or the random state, and the user has not asked to do without."""


def is_own(checkpoint: ResumeCandidate, current: Origin) -> bool:
    """Return whether the training whose checkpoints have the origin `current` continues from `checkpoint`."""
    saved = checkpoint.origin
    if saved is not None and saved.attempt and saved.attempt == current.attempt:
        return True  # a script may derive its options from the files that it finds, so a new process may have others
    if saved is None and not checkpoint.root:  # Megatron uses a local checkpoint whatever `load` is
        return "ckpt_step" not in current.options
    if not current.options:
        return True
    return saved is not None and saved.options == current.options


def is_resumable(checkpoint: ResumeCandidate, current: Origin) -> bool:
    """Return whether `checkpoint` has all the state that the rest of the training needs."""
    return checkpoint.origin is None or not checkpoint.origin.lacks or checkpoint.step == current.last_step


def is_of_other_call(checkpoint: ResumeCandidate, current: Origin) -> bool:
    """Return whether another call of `pretrain()` in the script has saved `checkpoint`."""
    return checkpoint.origin is not None and checkpoint.origin.call not in (None, current.call)


def as_candidate(
    checkpoint: ResumeCandidate, current: Origin, *, rollback_step: int | None = None
) -> Candidate[ResumeCandidate]:
    """Describe an intact checkpoint to the chooser.

    rollback_step: the job's `ckpt_step`, for perdure's checkpoint. Megatron's first load would not find that step if
        only the local tier has it.
    """
    if is_own(checkpoint, current):
        relation = Relation.OWN
    elif checkpoint.step == rollback_step and current.options.keys() <= ROLLBACK_OPTIONS:
        relation = Relation.NAMED
    else:
        relation = Relation.OTHER
    saved = checkpoint.origin or Origin()
    # An earlier whole checkpoint must not make a job repeat the end of a finished training.
    is_whole = is_resumable(checkpoint, current) or _ends_other_experiment(saved, checkpoint.step, current)
    return Candidate(checkpoint, checkpoint.step, relation, is_whole=is_whole, attempt=order_of(saved))


def order_of(saved: Origin) -> tuple[float, ...]:
    """Return `Candidate.attempt`, which begins with the attempt's start time.

    A training record makes these times rise even if a clock is set back. A job without a record relies on its clock.
    """
    if saved.attempt:
        attempt_id, *call = (int(number, 16) for number in saved.attempt.split("/"))
        # A job that keeps Megatron's writer may have no training record, and its plain ID is less than all others.
        return (start_time_of(attempt_id), *call)
    if saved.created:  # an early release, which stored only the time
        return (0, saved.created)
    return ()


def judge(
    found: ResumeCandidate, current: Origin, *, is_restart: bool, last_step: int | None = None, is_chain: bool = False
) -> LoadDecision:
    """Decide about the checkpoint that the chooser has found.

    is_restart: an earlier round of this attempt has run. This matters only if the checkpoint names no attempt.
    last_step: the step at which nothing is left to train, if the framework can end there without the whole state.
    is_chain: the job is an element of an array that runs one element at a time.
    """
    saved = found.origin
    if saved is None:
        return LoadDecision.RESUME
    if _is_siblings(saved, found.step, current, is_chain=is_chain):
        return LoadDecision.REFUSE_SIBLING
    if _ends_other_experiment(saved, found.step, current):
        return LoadDecision.FIRST_LOAD
    if not saved.lacks:
        return LoadDecision.RESUME
    is_of_this_attempt = saved.attempt == current.attempt if saved.attempt else is_restart
    if not is_of_this_attempt and _does_without(saved.lacks, current):
        return LoadDecision.FIRST_LOAD
    if found.step == last_step:
        return LoadDecision.RESUME
    return LoadDecision.REFUSE_INEXACT


def _is_siblings(saved: Origin, step: int, current: Origin, *, is_chain: bool) -> bool:
    """Whether another element of the job array has written a checkpoint, and this one does not simply continue it."""
    if not saved.element or not current.element:
        return False
    array, index, job = saved.element
    own_array, own_index, own_job = current.element
    is_other_element = array == own_array and index != own_index and job != own_job
    is_unfinished = step != (current.last_step or saved.last_step)
    means_to_continue = not current.options or (is_chain and saved.recipe == current.recipe)
    return is_other_element and not (is_unfinished and means_to_continue)


def _ends_other_experiment(saved: Origin, step: int, current: Origin) -> bool:
    """Whether a checkpoint ends a training with another recipe, in a `save` that the job was not asked to resume."""
    starts_elsewhere = "load" in current.options or "finetune" in current.options
    if saved.attempt == current.attempt or not starts_elsewhere:
        return False
    has_other_model = bool(saved.nested_model) and saved.nested_model != current.nested_model
    is_other = saved.recipe != current.recipe or has_other_model
    return is_other and saved.last_step == step


def _does_without(parts: tuple[str, ...], current: Origin) -> bool:
    """Whether the first load needs none of these parts of a checkpoint in `save`."""
    return "load" in current.options or all(f"load_{part}" in current.options for part in parts)
