"""Applies what the training script asks of its job: settings, and restrictions of the next restart.

Rules for settings:
1. The launcher wins. A setting from perdure.toml, the environment or the command line keeps its value, and one line
   reports a different value in the script. A script's value that conflicts with the launcher's is dropped likewise.
2. A value for a setting that was read before the script started (`Settable.AT_LAUNCH`) gets a warning that names the
   launcher's option. Every other value takes effect, or ends the job if it comes after a round that needed it, as a
   checkpoint directory may. Timeouts that are not set rise with a value, as they do at the launch.
3. A rank sends its settings before it first reports that it is ready, so they precede the first round. Later
   settings replace earlier ones, because a reloaded script or a second training function may have others.
4. Once a function has had a round, the settings with which a replacement, a hot spare or a late joiner reaches it
   change nothing, until an operator reloads the script. Between two functions, the ranks' settings win over theirs.
5. A program that was taken for an unmodified script sends its settings during the first round, which then restarts.
"""

import shlex
from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from .....protocol.checkpoints import Tier
from .....protocol.config.given_sections import GIVEN_SECTIONS, SECTIONS, as_fields, as_given
from .....protocol.config.knobs import Settable, Value, show
from .....protocol.config.rules import (
    Violation,
    cite,
    derived_timeouts,
    order_violations,
    skip_violations,
    world_violations,
)
from .....protocol.control.script_requests import (
    MEGATRON_SAVE,
    OPTIONAL_SAVE,
    STANDBY_ON_REQUEST,
    STANDBY_SAVE,
)
from .....protocol.exit_codes import ExitCode
from .....protocol.log_events.job import PlannedEvent, SettingsEvent
from .....protocol.settings import KNOBS, LOCAL, SAVE, Settings
from ...saves.ownership import training
from ...saves.ownership.directories import unwritable
from ...saves.tiers import implied_tier
from ...state.events import DirectoriesUnwritable, InventoryReceived, RestartRestricted, ScriptConfigured
from ...state.job_state import JobState
from ...state.phase import ENDING, JobPhase
from ...state.script import IMPLIED, SCRIPT
from ..processes import editions
from . import chaos
from .operator_settings import OPERATOR

REMEMBERED_SETTINGS = 16
"""How many different settings the job recognizes. A script may call `perdure.configure` several times."""
WITH_SAVE = frozenset({SAVE, "save_interval", "most_recent_k", "save_retain_interval", "on_busy", "lazy_save"})
"""The settings that are accepted or declined together with an optional `save`."""


def on_settings(job: JobState, event: ScriptConfigured) -> None:
    """Merge the script's settings into the job's, and report those that cannot take effect."""
    script = job.script
    if job.phase in ENDING:
        return
    values = dict(event.values)
    megatron_save = str(values.pop(MEGATRON_SAVE, ""))
    if event.function is not None:
        is_new = values not in script.seen
        if is_new:
            script.seen = [*script.seen, values][-REMEMBERED_SETTINGS:]
        if event.function < script.open_function:
            if is_new and event.function == job.completed:
                _warn_of_unused(job, values)
            return
        script.open_function = event.function
    elif job.phase is JobPhase.RELEASED:  # the ranks have the last function's result, which a hot spare lacks
        script.open_function = job.completed + 1
    if megatron_save != script.megatron_save:
        script.megatron_save = megatron_save
        job.touch_all()
    if values != script.asked:
        script.asked = values
        _apply(job, replace(event, values=values))


def restore_settings(job: JobState, values: dict[str, Value]) -> None:
    """Return to the script's earlier settings. A script that has none would not replace those of a failed reload."""
    if values != job.script.asked:
        job.script.asked = values
        _apply(job, ScriptConfigured(values, limits=job.learning.known))


def _end_unless_reloaded(job: JobState, why: str) -> None:
    if not editions.go_back(job, why):
        job.end(ExitCode.USAGE, why)


def _warn_of_unused(job: JobState, values: Mapping[str, Value]) -> None:
    """Log the settings of a new process that differ from those which the script has given the job."""
    asked = job.script.asked
    differences = [
        f"{name} = {_shown(values, name)} instead of {_shown(asked, name)}"
        for name in KNOBS
        if values.get(name) != asked.get(name)
    ]
    if differences:
        text = f"the script of a new process has {', '.join(differences)}: the job keeps its settings"
        job.log(SettingsEvent(f"{text}; {job.recommended('reload')} applies an edited script", level="warning"))


def _shown(values: Mapping[str, Value], name: str) -> str:
    if name not in values:
        return "the default"
    return show(values[name])


def add_implied(job: JobState) -> None:
    """Apply what the launcher's `replication` implies, without waiting for settings that a script may never send."""
    if implied_tier.is_requested(job.settings, job.sources):
        _apply(job, ScriptConfigured(job.script.asked))


def on_unwritable(job: JobState, event: DirectoriesUnwritable) -> None:
    """Drop an optional directory that is unusable before the first round. Handle all other directories as usual."""
    local = [failed for failed in event.directories if failed.tier is Tier.LOCAL]
    if local and job.sources.get(LOCAL) == IMPLIED and not job.round.assignments:
        implied_tier.decline(job, f"agent {event.agent} reports: {local[0].why}")
        add_implied(job)
    if job.declined_tier is not None and not job.has_local_tier:
        event = DirectoriesUnwritable(event.agent, tuple(failed for failed in event.directories if failed not in local))
    durable = [failed for failed in event.directories if failed.tier is Tier.DURABLE]
    if STANDBY_SAVE not in job.script.asked:  # no problem of the directory may end a job that hardly needs it
        durable = [failed for failed in durable if failed.is_unwritable]
    if durable and job.script.has_optional_save and not job.round.assignments:
        _decline_optional_save(job, f"agent {event.agent} reports: {durable[0].why}")
        _apply(job, ScriptConfigured(job.script.asked))
    if job.script.is_save_declined and job.settings.save is None:
        others = tuple(failed for failed in event.directories if failed not in durable)
        event = DirectoriesUnwritable(event.agent, others)
    unwritable(job, event)


def on_inventory(job: JobState, event: InventoryReceived) -> None:
    """Drop a `save` that serves only standby checkpoints if its training's record is unusable. Apply the inventory."""
    problem = event.training.problem if event.training is not None else ""
    is_dispensable = STANDBY_SAVE in job.script.asked and not job.needs_local_tier and not job.round.assignments
    if problem and is_dispensable and job.script.has_optional_save:
        _decline_optional_save(job, f"agent {event.agent} reports: {problem}")
        _apply(job, ScriptConfigured(job.script.asked))
    if problem and is_dispensable and job.settings.save is None:
        event = replace(event, reports=(), training=None)
    training.on_inventory(job, event)


def _apply(job: JobState, event: ScriptConfigured) -> None:
    before = job.settings
    sources = {name: source for name, source in job.sources.items() if source not in (SCRIPT, IMPLIED)}
    # Start again from the launcher's settings, so that a value which the script no longer sets returns to its default.
    launchers = replace(before, **{name: KNOBS[name].default for name in job.sources.keys() - sources.keys()})
    asked = as_fields(_resolve_optional_save(job, event.values, sources))
    asked = _without_launch_settings(job, asked, launchers, sources)
    taken = _yield_to_launcher(job, asked, launchers, sources)
    taken |= derived_timeouts(replace(launchers, **taken), {*sources, *taken})
    settings = replace(launchers, **taken)
    if SECTIONS not in sources:
        settings = replace(settings, given_sections=asked.get(GIVEN_SECTIONS))
    sources = sources | dict.fromkeys(taken, SCRIPT)
    implied = implied_tier.values(job, settings, sources)
    settings = replace(settings, **implied)
    sources = sources | dict.fromkeys(implied, IMPLIED)
    changed = [name for name in KNOBS if getattr(settings, name) != getattr(before, name)]
    if wrong := [*_conflicts(settings), *_too_late(job, settings, changed)]:
        cited = (cite(violation, settings, sources) for violation in wrong)
        _end_unless_reloaded(job, "; ".join(f"{error.given}: {error.rule}; {error.fix}" for error in cited))
        return
    job.settings = settings
    job.sources = sources
    job.script.changed = job.script.changed | {name: getattr(settings, name) for name in changed}
    if settings.given_sections != before.given_sections:
        job.script.changed = job.script.changed | {GIVEN_SECTIONS: settings.given_sections}
        job.touch_all()
    if changed:
        job.touch_all()
    _log_changes(job, "settings from the script", [name for name in changed if name not in implied])
    _log_changes(job, "settings that replication implies", [name for name in changed if name in implied])
    if event.ignored:
        job.log(SettingsEvent(f"fields of the script that have no effect in perdure: {', '.join(event.ignored)}"))
    if "simulate_fault" in changed:
        planned = [fault for fault in job.chaos.waiting if fault.number != chaos.SIMULATED]
        job.chaos.waiting = []
        chaos.simulate(job, was_injected=job.chaos.has_simulated)
        job.chaos.waiting += planned
    if {"calc_ft_timeouts", "ft_state_dir"}.intersection(changed):
        job.learning.known = event.limits


def _resolve_optional_save(
    job: JobState, asked: Mapping[str, Value], launchers: Mapping[str, str]
) -> Mapping[str, Value]:
    """Accept or decline a `save` that is marked with `OPTIONAL_SAVE`, and return the script's remaining values.

    Such a trainer can also write its checkpoints by itself. So where another `save` would end the job, this one is
    dropped. The console gets the reason with the cost of a fault (`saves/risk/risk.py`).

    launchers: the source of each setting that the launcher has set.
    """
    script = job.script
    save = job.settings.save
    has_begun = bool(job.round.assignments)
    if has_begun and script.has_optional_save and (OPTIONAL_SAVE in asked or SAVE not in asked):
        asked = {**asked, SAVE: save, OPTIONAL_SAVE: True}  # a running job cannot change its directory
    script.has_optional_save = False
    if OPTIONAL_SAVE not in asked:
        return asked
    if STANDBY_SAVE in asked and save is None and not _has_use_for_save(job, asked, launchers):
        return {name: value for name, value in asked.items() if name not in (SAVE, "lazy_save")}
    if save is None and SAVE in asked and (SAVE in launchers or has_begun):
        late = "the first round began before the script set save (see --no-plain)"
        _decline_optional_save(job, "the launcher has turned save off" if SAVE in launchers else late)
    script.has_optional_save = SAVE in asked and SAVE not in launchers and not script.is_save_declined
    has_save = script.has_optional_save or (SAVE in launchers and save is not None)
    dropped = WITH_SAVE.intersection(launchers) if has_save else WITH_SAVE
    if SAVE in launchers:  # the checkpoint daemons have created that directory before the script started
        dropped |= {"lazy_save"}
    return {name: value for name, value in asked.items() if name not in dropped}


def _has_use_for_save(job: JobState, asked: Mapping[str, Value], launchers: Mapping[str, str]) -> bool:
    """Whether a job whose framework writes the checkpoints has standby or local ones, which must reach `save`."""
    settings = job.settings
    if asked.get(LOCAL) or job.has_local_tier or implied_tier.is_requested(settings, launchers):
        return True
    if "standby_interval" in launchers:
        return settings.standby_interval is not None
    return STANDBY_ON_REQUEST not in asked


def _decline_optional_save(job: JobState, why: str) -> None:
    if not job.script.is_save_declined:
        job.log(SettingsEvent(f"the trainer writes its own checkpoints, because {why}", brief=""))
        job.risk.declined_save = why
    job.script.is_save_declined = True


def _log_changes(job: JobState, title: str, names: list[str]) -> None:
    if names:
        listed = ", ".join(f"{name} = {show(getattr(job.settings, name))}" for name in names)
        job.log(SettingsEvent(f"{title}: {listed}", brief=""))


def merged(job: JobState, asked: Mapping[str, Value]) -> Settings:
    """Return the job's settings with those of the script's values that the launcher has not set."""
    free = (name for name in asked if name in KNOBS and job.sources.get(name, SCRIPT) in (SCRIPT, IMPLIED))
    return replace(job.settings, **as_fields({name: asked[name] for name in free}))


def _conflicts(settings: Settings) -> list[Violation]:
    return [*order_violations(settings), *world_violations(settings), *skip_violations(settings)]


def _without_launch_settings(
    job: JobState, asked: Mapping[str, Value], launchers: Settings, sources: Mapping[str, str]
) -> dict[str, Value]:
    """Return the script's values without those that only the launcher can apply, and warn of these."""
    kept = dict(asked)
    for name, value in asked.items():
        # `_yield_to_launcher` reports the settings that the launcher has set.
        if name not in KNOBS or name in sources or not _needs_launcher(name, value, launchers):
            continue
        del kept[name]
        if value != getattr(launchers, name):
            text = f"the script's {name} has no effect, because that setting is read before the script starts"
            job.log(SettingsEvent(f"{text}: pass {_option(name, value)} to the launcher", level="warning"))
    return kept


def _needs_launcher(name: str, value: Value, launchers: Settings) -> bool:
    if name == "heartbeat_timeout" and isinstance(value, float):
        # The connections to the controller keep the launcher's timeout, so a script can only shorten it.
        return value > launchers.heartbeat_timeout
    return KNOBS[name].settable is Settable.AT_LAUNCH


def _option(name: str, value: Value) -> str:
    """Return the launcher's option for a value, as it is typed in a shell."""
    knob = KNOBS[name]
    if value is True:
        return knob.flag
    if value is False:
        return knob.flag.replace("--", "--no-", 1)
    return f"{knob.flag} {shlex.quote(show(value).removesuffix(' s'))}"


def _yield_to_launcher(
    job: JobState, asked: Mapping[str, Value], launchers: Settings, sources: Mapping[str, str]
) -> dict[str, Value]:
    """Return the script's values that do not contradict the launcher, and log one line for each of the others."""
    taken = {name: value for name, value in asked.items() if name in KNOBS and name not in sources}
    overruled = {name: name for name in asked if name in sources and asked[name] != getattr(launchers, name)}
    # A dropped value falls back to its default, which may conflict with the launcher's in turn.
    while clashes := [rule.knobs for rule in _conflicts(replace(launchers, **taken)) if sources.keys() & rule.knobs]:
        lost = {name: other for knobs in clashes for name in knobs for other in knobs if other in sources}
        lost = {name: other for name, other in lost.items() if name in taken}
        if not lost:
            break
        overruled |= lost
        taken = {name: value for name, value in taken.items() if name not in lost}
    for name, winner in overruled.items():
        theirs = f"{winner} = {show(getattr(launchers, winner))} ({sources[winner]})"
        owner = "the launcher"
        if sources[winner] == OPERATOR:
            owner = "the operator"
        is_kept = name.startswith("world_size_") and asked.get("world_size_divisor_of")  # see `size_rules`
        outcome = "both apply" if is_kept else f"{owner} wins"
        text = f"the script has {name} = {show(asked[name])}, and {owner} has {theirs}: {outcome}"
        job.log(SettingsEvent(text, level="warning"))
    return taken


def _too_late(job: JobState, settings: Settings, changed: list[str]) -> Iterator[Violation]:
    """Yield a violation for each changed setting that can no longer take effect."""
    directories = [SAVE, LOCAL]
    if getattr(settings, LOCAL) and not settings.save:
        directories.append("trainer_save_dir")
    can_restart = job.round.index == 0 and job.phase is JobPhase.RUNNING and settings.max_iterations != 1
    for name in changed:
        # A long `heartbeat_interval` has raised this timeout, and would be fatal without it.
        if name == "heartbeat_timeout" and settings.heartbeat_timeout > Settings().heartbeat_timeout:
            why = "the connections to the controller exist before the script starts"
        elif job.round.is_unmodified_script and job.preview is not None:
            why = "the script calls init_process_group before its resilient function"
            fix = "create the process group inside of it"
            yield Violation((name,), f"this cannot take effect, because {why}", fix)
            return
        elif job.round.is_unmodified_script and (name in directories or not can_restart):
            why = "the first round began before the script set it (see --no-plain)"
        elif job.round.assignments and name in (SAVE, LOCAL):
            why = "a running job cannot change its checkpoint directories"
        else:
            continue
        option = _option(name, as_given(settings, name))
        yield Violation((name,), f"this cannot take effect, because {why}", f"pass {option} to the launcher")


def on_restriction(job: JobState, event: RestartRestricted) -> None:
    """Record that the next restart must leave out the agent's node, or must not happen."""
    agent = job.roster.agents.get(event.agent)
    if agent is None or job.phase in ENDING:
        return
    if event.is_wrong_command:
        _end_unless_reloaded(job, event.reason)
        return
    if event.is_refusal:
        if not editions.go_back(job, event.reason):
            job.script.refusal = event.reason
        return
    why = f"requested by a rank on {agent.node}: {event.reason}"
    if event.ends_job:
        job.script.forbids_restart = job.script.forbids_restart or why
        job.log(PlannedEvent(f"the job will end instead of restarting, as {why}", level="warning"))
        return
    for record in job.roster.slots_on(agent.node):
        job.drain(record, why)
    job.log(PlannedEvent(f"the next round will leave out node {agent.node}, as {why}", level="warning"))


def end_if_restart_is_forbidden(job: JobState) -> bool:
    """End the job instead of planning a restart, if a rank has asked for that."""
    if job.script.refusal:
        return job.end(ExitCode.FAILED, job.script.refusal)
    why = job.script.forbids_restart
    if not why or not job.round.assignments:  # the first round is no restart
        return False
    return job.end(ExitCode.FAILED, f"not restarting, as {why}")
