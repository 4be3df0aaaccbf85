"""Resolves a step timeout that only repeats the script's `soft_timeout`.

`soft_timeout` does not apply inside sections, so the Megatron adapter also sends it as the timeout of `step`.
The user has not written that value. It therefore follows the launcher's `soft_timeout`, and is no conflict with the
launcher's `rank_section_timeouts`.
"""

from collections.abc import Mapping

from ....protocol.config.knobs import Value, limits_of, show, written_limits
from ....protocol.log_events.job import SettingsEvent
from ....protocol.settings import Settings
from ..state.job_state import JobState

SECTIONS = "rank_section_timeouts"


def resolve_step_timeout(job: JobState, asked: Mapping[str, Value], sources: Mapping[str, str]) -> Mapping[str, Value]:
    """Return the script's values with that timeout resolved. `sources` has the settings of the launcher."""
    defaults = limits_of(Settings().rank_section_timeouts)
    if SECTIONS not in asked or limits_of(str(asked[SECTIONS])) != {**defaults, "step": asked.get("soft_timeout")}:
        return asked
    if SECTIONS in sources:
        limit = f"{show(limits_of(job.settings.rank_section_timeouts)['step'])} ({sources[SECTIONS]})"
        job.log(SettingsEvent(f"the timeout of a step is {limit}; soft_timeout applies only outside of sections"))
        return {name: value for name, value in asked.items() if name != SECTIONS}
    if "soft_timeout" in sources:
        return {**asked, SECTIONS: written_limits({**defaults, "step": job.settings.soft_timeout})}
    return asked
