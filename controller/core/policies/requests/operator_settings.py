"""Checks and applies the settings that an operator changes with `perdure set`.

Rules:
1. A request takes effect as a whole, or not at all. The rules between settings are those of the launch, and timeouts
   that are not set rise with the changed ones.
2. An operator's value wins over the launcher's and the script's, also after a failover.
3. Later attempts inherit a value for as long as the launcher has the value that it replaced. A user who has edited the
   batch script since then has made the more recent choice.
"""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from .....protocol.config.changeable import OF_CHECKPOINTS, refusal_of
from .....protocol.config.given_sections import SECTIONS, as_fields, as_given
from .....protocol.config.knobs import MAX_SECTIONS, OFF, Value, show
from .....protocol.config.rules import derived_timeouts, order_violations, violations
from .....protocol.config.section_limits import configured_limits
from .....protocol.control.script_requests import UNMOVABLE_SAVE_FIX
from .....protocol.log_events.job import SettingsEvent
from .....protocol.run_files.changed_settings import NAME, ChangedSetting
from .....protocol.settings import KNOBS, SAVE, Settings
from ...state.commands import KeepSettings
from ...state.events import Opened
from ...state.job_state import JobState
from ...state.phase import Timer

OPERATOR = "perdure set"
"""The source of a setting that an operator has changed."""
WAITS = {
    "replacement_timeout": (Timer.REPLACEMENT,),
    "barrier_timeout": (Timer.BARRIER, Timer.ENTRY),
    "completion_timeout": (Timer.COMPLETION,),
}
"""The waits that end a job or kill ranks, and that an operator may therefore want to extend while they last."""


def refusal(job: JobState, asked: Mapping[str, Value]) -> str:
    """Return why the job cannot take the values `asked`, or an empty string."""
    if unchangeable := "; ".join(filter(None, map(refusal_of, asked))):
        return unchangeable
    limits = job.command_limits
    if name := next((name for name in asked if name in limits.refusals), None):
        return f"{name} cannot be changed, because {limits.refusals[name]}"
    numeric = (name for name in asked if limits.needs_numbers and name in OF_CHECKPOINTS and name != SAVE)
    if name := next((name for name in numeric if not isinstance(asked[name], int)), None):
        return f"{name} = {show(asked[name])}: the trainer's framework needs a number; instead of off, set a large one"
    try:
        values = _completed(job, asked)
        settings = msgspec.convert(msgspec.structs.asdict(job.settings) | values, Settings)
    except (msgspec.ValidationError, ValueError) as error:
        return f"invalid settings: {error}"
    sources = {**job.sources, **dict.fromkeys(asked, OPERATOR)}
    stand_in = {SAVE: settings.save or settings.trainer_save_dir} if limits.saves_itself else {}
    found = violations(replace(settings, **stand_in), sources)
    broken = (violation for violation in found if values.keys() & violation.knobs)
    wrong = "; ".join("{}: {}; {}".format(*violation.parts) for violation in broken)
    return _checkpoint_refusal(job, asked) or wrong or _timeout_refusal(job, settings)


def _checkpoint_refusal(job: JobState, asked: Mapping[str, Value]) -> str:
    names = [name for name in asked if name in OF_CHECKPOINTS]
    settings = job.settings
    if names and job.round.is_unmodified_script:
        return f"{names[0]} has no effect on an unmodified script, which writes its checkpoints by itself"
    if SAVE in asked and None in (asked[SAVE], settings.save):
        return "a running job can move save, but cannot turn it on or off: stop the job, and start it with --save"
    if SAVE in asked and (settings.trainer_save_dir or job.script.own_saves_round >= job.budget.first_round):
        return f"save cannot be moved, because the trainer's framework writes there by itself: {UNMOVABLE_SAVE_FIX}"
    if SAVE in asked and job.completed:
        why = "later attempts need the checkpoints of the completed functions"
        return f"save cannot be moved, because {why}: {UNMOVABLE_SAVE_FIX}"
    automatic = [name for name in names if name != SAVE and isinstance(asked[name], str)]
    if automatic and settings.trainer_save_dir:
        return f"{automatic[0]} = {asked[automatic[0]]}: the trainer's framework needs a number of steps"
    return ""


def _timeout_refusal(job: JobState, settings: Settings) -> str:
    if job.settings.output_timeout == OFF != settings.output_timeout:
        return "output_timeout was off when the ranks started, so their output is not monitored: start the job with it"
    return ""


def _completed(job: JobState, asked: Mapping[str, Value]) -> dict[str, Any]:
    """Return `asked` with the other sections' timeouts, and with the timeouts that have to rise."""
    values = as_fields(asked, job.settings)
    checked = msgspec.convert(msgspec.structs.asdict(job.settings) | values, Settings)
    count = len(checked.section_timeouts)
    if count > MAX_SECTIONS:
        raise ValueError(f"{SECTIONS} would have {count} names, and allows at most {MAX_SECTIONS}")
    return values | derived_timeouts(checked, {*job.sources, *values})


def apply(job: JobState, asked: Mapping[str, Value]) -> str:
    """Change settings that `refusal` accepts, and describe the changes. `directory_move.py` stores a new `save`."""
    before = job.settings
    values = _completed(job, asked)
    job.settings = replace(before, **values)
    job.sources = {**job.sources, **dict.fromkeys(asked, OPERATOR)}
    job.operator.values = job.operator.values | values
    job.script.changed = job.script.changed | values
    if configured_limits(before) != configured_limits(job.settings):
        job.round.limits = None  # learned timeouts would hide the change
    _extend_waits(job, before)
    job.touch_all()
    store(job, [name for name in asked if name != SAVE])
    names = [name for name in values if name in KNOBS]
    text = ", ".join(f"{name} = {show(values[name])} (was {show(getattr(before, name))})" for name in names)
    if job.settings.save_is_total and not before.save_is_total and "save_timeout_mode" not in asked:
        text += "; save_timeout now limits a checkpoint's total time, unless you set save_timeout_mode=stall"
    return text


def _extend_waits(job: JobState, before: Settings) -> None:
    for name, timers in WAITS.items():
        was = getattr(before, name)
        is_now = getattr(job.settings, name)
        if "auto" not in (was, is_now) and is_now > was:
            for timer in job.timers.keys() & timers:
                job.timers[timer] += is_now - was


def store(job: JobState, names: list[str]) -> None:
    """Pass the current values of the settings `names` on to later attempts."""
    state = job.operator
    for name in names:
        state.stored[name] = ChangedSetting(as_given(job.settings, name), getattr(state.launched, name))
    if names:
        job.commands.append(KeepSettings(dict(state.stored)))


def with_changes(job: JobState, event: Opened) -> tuple[Settings, Mapping[str, str]]:
    """Return the settings with which an attempt begins and their sources, with the changes of earlier attempts."""
    state = job.operator
    state.stored = _inherited(job, event)
    state.launched = event.settings
    state.values = as_fields({name: change.value for name, change in state.stored.items()})
    if state.values:
        state.values |= derived_timeouts(replace(event.settings, **state.values), {*event.sources, *state.values})
    if state.stored or event.changed:
        job.commands.append(KeepSettings(dict(state.stored)))
    return replace(event.settings, **state.values), {**event.sources, **dict.fromkeys(sorted(state.stored), OPERATOR)}


def _inherited(job: JobState, event: Opened) -> dict[str, ChangedSetting]:
    """Return the changes of earlier attempts that still apply, and log which are kept and which are dropped."""

    def is_current(name: str) -> bool:
        return show(getattr(event.settings, name)) == show(event.changed[name].replaces)

    kept = {name: change for name, change in event.changed.items() if is_current(name)}
    settings = replace(event.settings, **as_fields({name: change.value for name, change in kept.items()}))
    settings = replace(settings, **derived_timeouts(settings, {*event.sources, *kept}))
    # A conflict with a default does not count, because the script's settings are still to come.
    broken = (violation.knobs for violation in order_violations(settings))
    conflicting = {name for knobs in broken if event.sources.keys() & knobs for name in knobs}
    if conflicting & kept.keys():  # leaving out only those could cause other conflicts
        kept = {name: change for name, change in kept.items() if name not in _ORDERED}
    if dropped := [name for name in event.changed if name not in kept]:
        listed = ", ".join(f"{name} = {show(event.changed[name].value)}" for name in dropped)
        text = f"dropping {listed} of `perdure set`, because the launcher's settings have changed since"
        job.log(SettingsEvent(text, level="warning"))
    if kept:
        listed = ", ".join(f"{name} = {show(change.value)}" for name, change in kept.items())
        fix = f"to use the launcher's, delete {NAME} in the run directory before the job starts"
        job.log(SettingsEvent(f"settings that `perdure set` changed in an earlier attempt: {listed}; {fix}"))
    return kept


_ORDERED = {name for smaller, knob in KNOBS.items() for larger in knob.less_than for name in (smaller, larger)}
