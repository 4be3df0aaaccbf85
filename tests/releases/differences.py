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
        ("0.7.0",),
        "A late rank is only late. 0.7.0 went on without it, and moved the next checkpoint or standby checkpoint.",
        each(slow_rows(["before_forward", "before_backward", "before_update"], KILLS), checkpoints=UNDISTURBED)
        | each(slow_rows(["in_update", "after_update"], ["-killed"]), resumes=["- 6"]),
    ),
    Intended(
        ("0.7.0",),
        "A hang without DDP is rescued, also after slow batches. In 0.7.0, the other rank began its update alone.",
        {
            "hanging_batch": {"resumes": ["- 3"]},
            "hanging_batch-killed": {"resumes": ["- 3 6"]},
            "three_slow_batches": {"resumes": ["- 9"]},
            "three_slow_batches-killed": {"resumes": ["- 6 9"]},
        },
    ),
    Intended(
        ("0.7.0",),
        "A save waits for an update, also after a long upload. 0.7.0 saved between two, and resumed with wrong bits.",
        {
            "one_upload": {"checkpoints": ["26 32 >32"]},
            "one_upload-killed": {"checkpoints": ["26 32 >32"], "resumes": ["- 26"], "bits": ["d208ce21 7291536c"]},
        },
    ),
    Intended(
        ("0.7.0",),
        "A step in which no rank updates keeps its number and its checkpoint.",
        both("evaluation_step", checkpoints=UNDISTURBED)
        | both("evaluation_step_without_rescues", checkpoints=UNDISTURBED),
    ),
    Intended(
        ("0.7.0",),
        "The vote no longer uses the script's store, which rank 0 may close before the others end.",
        {
            "own_store": {"exit_code": [0], "bits": ["78 78"], "checkpoints": ["12 >12"], "resumes": ["-"]},
            "own_store-killed": {"exit_code": [0], "bits": ["78 78"], "checkpoints": ["12 >12"], "resumes": ["- 6"]},
        },
    ),
    Intended(
        ("0.6.0", "0.7.0"),
        "A job copies its newest local checkpoint to `save`, which 0.6.0 did not. If the script alone chooses its "
        "checkpoints, the tracker stays at the script's. 0.7.0 moved it to the copy.",
        both("best_model-local_tier", checkpoints=["5 12 >5"]),
    ),
    Intended(
        ("0.7.0",),
        "An earlier job's final copy or standby checkpoint displaces no regular checkpoint under `most_recent_k`.",
        both("best_model_and_final_copies", checkpoints=["5 12 >5", "5 12 16 >5"])
        | {"own_optimizer_keyed_by_id-killed": {"checkpoints": ["5 6 >6", "5 6 10 12 >12"]}},
    ),
    Intended(
        ("0.7.0",),
        "A written standby checkpoint is restored from memory. Before a refusal ends the job, it tries the files.",
        {"own_optimizer_keyed_by_id-killed": {"resumes": ["- 6 6", "6"]}},
    ),
    Intended(
        ("0.7.0",),
        "The final copy retries a transient error.",
        {"failing_file_server-killed": {"checkpoints": ["5 6 >6", "5 6 10 12 >12"], "resumes": ["-", "6"]}},
    ),
    Intended(
        ("0.7.0",),
        "Stored compiled code no longer trains with an earlier job's argument.",
        both("changed_argument", bits=["12.0", "3.0"]),
    ),
    Intended(
        ("0.7.0",),
        "A forked rank has the variables that a module in `--preload` sets.",
        {"preloaded_variable-killed": {"bits": ["include"]}},
    ),
    Intended(
        ("0.7.0",),
        "torch's hint about device-side assertions no longer makes a failing node look like a bug in the model.",
        both("cuda_does_not_start", exit_code=[75]),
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
