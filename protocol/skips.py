"""The steps that a Megatron training skips because their batches are bad; see `policies/results/skips.py`.

Steps count from 1, as in the log and in Megatron's `iterations_to_skip`.
"""

from collections.abc import Iterable, Sequence

import msgspec
from msgspec.structs import replace

OWN_STEPS_LIMIT = 1000
"""The most steps of a script's own list that a rank reports."""
LISTED_STEPS = 8
"""The most consecutive steps that an option for Megatron lists. A longer range is left to the shell's `seq`."""


class Experiment(msgspec.Struct, frozen=True):
    """Distinguishes the experiments that begin one after another in the same `save`.

    digest: A hash of the recipe, the data and the options for the first load.
    attempt: The job's attempt. All its rounds are one experiment, even if the script computes other options in each.
    """

    digest: str
    attempt: str

    def is_same(self, other: "Experiment | None") -> bool:
        return other is not None and (other.digest == self.digest or other.attempt == self.attempt)


class Skip(msgspec.Struct, frozen=True, omit_defaults=True):
    """A step whose result `rank` has rejected alike on two devices. Stored in the training's record.

    function: The index of the resilient function.
    is_withdrawn: The next step was rejected too, so the step is not skipped, and never will be.
    experiment: The one that has rejected the step. None before release 0.10.
    """

    step: int
    rank: int
    function: int = 0
    is_withdrawn: bool = False
    experiment: Experiment | None = None


class SkipRange(msgspec.Struct, frozen=True, omit_defaults=True):
    """The steps from `first` to `last` of the first resilient function, which `perdure rollback --skip` leaves out.

    experiment: The one that was rolled back. None in the operator's request.
    """

    first: int
    last: int
    experiment: Experiment | None = None

    def __str__(self) -> str:
        return str(self.first) if self.first == self.last else f"{self.first}-{self.last}"

    @property
    def steps(self) -> range:
        return range(self.first, self.last + 1)


def merged(ranges: Iterable[SkipRange]) -> tuple[SkipRange, ...]:
    """Return the same steps in ascending ranges that neither overlap nor touch."""
    result: list[SkipRange] = []
    for each in sorted(ranges, key=lambda each: each.first):
        if result and each.first <= result[-1].last + 1:
            result[-1] = replace(result[-1], last=max(result[-1].last, each.last))
        else:
            result.append(each)
    return tuple(result)


def up_to(ranges: Iterable[SkipRange], step: int) -> tuple[SkipRange, ...]:
    """Return the parts of `ranges` that are not after `step`."""
    return tuple(replace(each, last=min(each.last, step)) for each in ranges if each.first <= step)


def after(ranges: Iterable[SkipRange], step: int) -> tuple[SkipRange, ...]:
    """Return the parts of `ranges` that are after `step`."""
    return tuple(replace(each, first=max(each.first, step + 1)) for each in ranges if each.last > step)


def for_rollback(ranges: Iterable[SkipRange], step: int, given: Sequence[SkipRange]) -> tuple[SkipRange, ...]:
    """Return the ranges after a rollback to `step`. Those `given` to it replace what `ranges` have after that step."""
    return merged([*up_to(ranges, step), *given]) if given else tuple(ranges)


def describe_change(former: Iterable[SkipRange], present: Iterable[SkipRange], step: int) -> str:
    """Return a suffix for the answer of a rollback to `step`, with the ranges that lie ahead, and the dropped ones."""
    ahead = after(present, step)
    text = f"; the training skips {describe(ahead)}" if ahead else ""
    former_ahead = after(former, step)
    dropped = [old for old in former_ahead if not any(new.first <= old.first and old.last <= new.last for new in ahead)]
    if dropped:
        text += f"; the earlier --skip of {describe(dropped)} no longer applies"
    return text


def refusal_of_ranges(ranges: Iterable[SkipRange], step: int, last_step: int | None) -> str | None:
    """Return why a rollback to `step` cannot skip `ranges`. last_step: that of the training, if it is known."""
    for each in ranges:
        if each.first <= step:
            fix = f"begin it at {step + 1} or later, or go back to an earlier checkpoint"
            return f"--skip {each} does not lie after step {step}: {fix}"
        if last_step is not None and each.last >= last_step:
            why = "without which Megatron may save no final checkpoint"
            return f"--skip {each} does not end before the last step, {last_step}, {why}: end it earlier"
    return None


def describe(ranges: Iterable[SkipRange]) -> str:
    """Return `step 5` or `steps 5, 11-20`."""
    ordered = merged(ranges)
    is_one_step = sum(len(each.steps) for each in ordered) == 1
    return f"{'step' if is_one_step else 'steps'} {', '.join(map(str, ordered))}"


class SkipOptions(msgspec.Struct, frozen=True, tag="skip_options"):
    """Megatron has begun to train, and can skip steps.

    resumed_step, last_step: The steps that were finished before the round, and those of the whole training.
    own: The steps that the script skips by itself.
    is_bridge: The list is an override of a recipe, as in Bridge, and not a command-line argument of Megatron-LM.
    has_tracker: The script has a `result_rejected_tracker_filename`, and thereby asks to skip bad batches.
    works_alone: Megatron skips correctly in this pipeline even without perdure.
    experiment: None in a job without checkpoints.
    is_new_start: The round does not continue from a checkpoint in `save`, so earlier skips may be another experiment's.
    """

    resumed_step: int
    last_step: int
    own: tuple[int, ...]
    is_bridge: bool
    has_tracker: bool
    works_alone: bool = True
    experiment: Experiment | None = None
    is_new_start: bool = False

    def override(self, steps: list[int], ranges: Iterable[SkipRange] = ()) -> str:
        """Return the option with which Megatron alone skips `steps`, `ranges` and its own steps, for a shell."""
        single = (SkipRange(step, step) for step in (*self.own, *steps))
        sequence = "seq -s," if self.is_bridge else "seq"
        numbers: list[str] = []
        for each in merged([*single, *ranges]):
            if len(each.steps) > LISTED_STEPS:
                numbers.append(f"$({sequence} {each.first} {each.last})")
            else:
                numbers += map(str, each.steps)
        if self.is_bridge:
            return f"train.iterations_to_skip=[{','.join(numbers)}]"
        return f"--iterations-to-skip {' '.join(numbers)}"


def is_inherited(skip: Skip | SkipRange, experiment: Experiment | None, *, is_new_start: bool) -> bool:
    """Whether a round of `experiment` takes over a skip of its training's record."""
    return not is_new_start or experiment is None or experiment.is_same(skip.experiment)
