"""Accepts or declines a `save` that the script has marked with `OPTIONAL_SAVE`.

Such a trainer can also write its checkpoints by itself. So where another `save` would end the job, this one is dropped.
The console gets the reason with the cost of a fault (`saves/risk.py`).
"""

from collections.abc import Mapping

from ....protocol.config.knobs import Value
from ....protocol.control.script_requests import OPTIONAL_SAVE, STANDBY_ON_REQUEST, STANDBY_SAVE
from ....protocol.log_events.job import SettingsEvent
from ....protocol.settings import LOCAL, SAVE
from ..saves import implied_tier
from ..state.job_state import JobState

WITH_SAVE = frozenset({SAVE, "save_interval", "most_recent_k", "on_busy"})
"""The settings that are accepted or declined together."""


def resolve(job: JobState, asked: Mapping[str, Value], launchers: Mapping[str, str]) -> Mapping[str, Value]:
    """Return the script's values without those that are declined.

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
        return {name: value for name, value in asked.items() if name != SAVE}
    if save is None and SAVE in asked and (SAVE in launchers or has_begun):
        late = "the first round began before the script set save (see --no-plain)"
        decline(job, "the launcher has turned save off" if SAVE in launchers else late)
    script.has_optional_save = SAVE in asked and SAVE not in launchers and not script.is_save_declined
    has_save = script.has_optional_save or (SAVE in launchers and save is not None)
    dropped = WITH_SAVE.intersection(launchers) if has_save else WITH_SAVE
    return {name: value for name, value in asked.items() if name not in dropped}


def _has_use_for_save(job: JobState, asked: Mapping[str, Value], launchers: Mapping[str, str]) -> bool:
    """Whether a job whose framework writes the checkpoints has standby or local ones, which must reach `save`."""
    settings = job.settings
    if asked.get(LOCAL) or job.has_local_tier or implied_tier.is_requested(settings, launchers):
        return True
    if "standby_interval" in launchers:
        return settings.standby_interval is not None
    return STANDBY_ON_REQUEST not in asked


def decline(job: JobState, why: str) -> None:
    if not job.script.is_save_declined:
        job.log(SettingsEvent(f"the trainer writes its own checkpoints, because {why}", brief=""))
        job.risk.declined_save = why
    job.script.is_save_declined = True
