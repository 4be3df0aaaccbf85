"""Derives the likely fix from the entries that differ. Pure."""

from collections.abc import Collection, Iterable

from .comparison import Mismatch, StateEntry

ADD = "to round.steps(...) or exact_state(...)"
SHOWN = 6


def listed(names: Iterable[str]) -> str:
    unique = list(dict.fromkeys(names))
    return ", ".join(unique[:SHOWN]) + (f" and {len(unique) - SHOWN} more" if unique[SHOWN:] else "")


def fix_for_failure(reason: str) -> str:
    """Return advice for a job that works without faults, but fails for `reason` after one."""
    if "UnboundLocalError" in reason or "NameError" in reason:
        return f"A resume skips the step that sets this variable. Keep it in a dict, and pass that {ADD}."
    return (
        "The error occurs only after a restart. Check what the failing line needs from earlier steps, or from objects "
        "that are created outside the resilient function. --keep preserves the full output."
    )


def _how_to_save(entry: StateEntry, given: Collection[str]) -> str:
    if entry.variable in given:
        return "Include it in its object's state_dict()"
    return f"Pass it {ADD}, inside a dict if the loop assigns to that variable"


def likely_fix(mismatch: Mismatch, changing: Collection[StateEntry], given: Collection[str]) -> str:
    """Return advice for `mismatch`. `changing` has the entries that training changes, `given` the state's objects."""

    def names(entries: Iterable[StateEntry]) -> str:
        return listed(each.name if each.variable in given else each.variable for each in entries)

    if mismatch.cause is not None and mismatch.cause.was_caught:
        return "The script has caught the exception and continued. Let it propagate, so that the step is repeated."
    differing = {each.variable for each in mismatch.entries}
    objects = [each for each in mismatch.suspects if each.group == "outside"]
    values = [each for each in mismatch.suspects if each.group == "values"]
    if carried := [each for each in objects if each in changing]:
        return f"The training changes {names(carried)}, which is not restored. {_how_to_save(carried[0], given)}."
    if objects:
        return f"A restart builds {names(objects)} differently. Seed the code that creates it, or pass it {ADD}."
    if modes := [each for each in values if each.name.endswith(".training")]:
        return f"{names(modes)} differs, and no checkpoint has it. Call train() after each evaluation."
    advice = ""
    if any(name.startswith("random.") for name in differing):
        advice = (
            "The random numbers differ. Use round.steps, or else build the state with exact_state, restore it directly "
            "before the loop, and move save and should_stop to the end of the step, after any evaluation. "
        )
    if "batch" in differing:
        advice += "The batches differ. Pass the loader to round.steps, or add it to the state as a ResumableLoader. "
    if carried := [each for each in values if each in changing]:
        advice += f"Not restored: {names(carried)}. Keep what affects the training in a dict, and pass that {ADD}."
    if not advice and (rates := [each.name for each in mismatch.entries if each.name.endswith(".lr")]):
        return f"The learning rate differs ({rates[0]}). Pass the scheduler {ADD}, and step it before the step's save."
    return advice.strip() or (
        "Change the state only before the step's save, and check that each state_dict() is complete. If the step "
        f"depends on something that is not restored, such as an iterator or a closure, pass it {ADD}."
    )
