"""The outcomes that are meant to differ from those of a release, and the rule by which two outcomes are compared."""

from typing import NamedTuple


class Intended(NamedTuple):
    """One change of perdure's behaviour.

    Attributes:
        releases: The releases that behave differently.
        rows: For each row that shows the change, the keys of its outcome that differ, with the checkout's values.
    """

    releases: tuple[str, ...]
    reason: str
    rows: dict[str, dict[str, list]]


WITHOUT_DDP = ("local_sgd", "reducing_optimizer")
KILLS = ("", "-killed")
UNDISTURBED = ["5 10 12 >12"]


def each(names, **values):
    return dict.fromkeys(names, values)


def both(name, **values):
    """Return the same difference for a row with and without its kill."""
    return each([f"{name}{kill}" for kill in KILLS], **values)


def slow_rows(places, kills):
    return [f"{name}-slow_{place}{kill}" for name in WITHOUT_DDP for place in places for kill in kills]


INTENDED = (
    Intended(
        ("0.6.0", "0.7.0"),
        "A job copies its newest local checkpoint to `save`, which 0.6.0 did not. If the script alone chooses its "
        "checkpoints, the tracker stays at the script's. 0.7.0 moved it to the copy.",
        both("best_model-local_tier", checkpoints=["5 12 >5"]),
    ),
    Intended(
        ("0.7.0",),
        "A late rank is only late. 0.7.0 went on without it, and moved the next checkpoint or standby checkpoint.",
        each(slow_rows(["before_forward", "before_backward", "before_update"], KILLS), checkpoints=UNDISTURBED)
        | each(slow_rows(["in_update", "after_update"], ["-killed"]), resumes=["- 6"]),
    ),
    Intended(
        ("0.9.0",),
        "With `LINK/..` in `save`, the tracker file is where Megatron looks for it. 0.9.0 committed another directory.",
        both("bridge_dots_after_a_link", checkpoints=["5 10 12 >12"]),
    ),
    Intended(
        ("0.9.0",),
        "Ranks may pass different lists to `new_group`. In 0.9.0, rank 0 then waited alone for a minute.",
        both("own_groups", bits=["prompt prompt"]),
    ),
    Intended(
        ("0.9.0",),
        "A finished training that resumes from a local checkpoint leaves the final one alone. 0.9.0 wrote it again.",
        {"bridge_finished_with_a_local_twin": {"bits": ["written", "kept"]}},
    ),
)


def problems(name, release, released, current, intended=INTENDED):
    """Return a line for each difference that is not intended, and for each intended one that does not occur."""
    expected = {}
    for change in intended:
        if release in change.releases:
            expected |= change.rows.get(name, {})
    lines = []
    for key, value in current.items():
        both = f"{name}: {key} is {released[key]} with {release}, and {value} with the checkout"
        if key not in expected:
            if value != released[key]:
                lines.append(both)
        elif value == released[key]:
            lines.append(f"{both}, so the listed difference does not occur")
        elif value != expected[key]:
            lines.append(f"{both}, but {expected[key]} is listed")
    return lines
