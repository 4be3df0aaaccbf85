"""One job, one configuration: the controller's. What an agent, or an earlier controller, had instead is said once.

Rules:
1. What the controller has counts for every process of the job. An agent tells with its Hello what somebody set for it;
   each value that differs is one line, however many agents have it and however often they come back.
2. An agent that was given a folder for checkpoints, while the job has none for that tier, cannot be contented with a
   line: whoever wrote it would find after days that nothing was saved. It is refused, and before the first round the
   job ends.
3. A controller that takes over a running job may have other settings: they count from the next round on. Only the
   folders of checkpoints stay what they were, since what the journal knows lies in them, and where a folder stays, so
   does all that says how to save there: else a controller that was started without both would end the saving.
"""

from collections.abc import Mapping

import msgspec

from ....protocol.config.knobs import show
from ....protocol.messages.controller_agent import Hello
from ....protocol.settings import KNOBS, LOCAL, SAVE, Settings
from ..state.job_state import JobState

FOLDERS = (SAVE, LOCAL)


def opened(job: JobState, settings: Settings, sources: Mapping[str, str], *, first: bool) -> None:
    """A controller begins to lead."""
    former, job.settings, job.sources = job.settings, settings, sources
    if first:
        return
    others = {name for name in KNOBS if getattr(former, name) != getattr(settings, name)}
    stay = others.intersection(FOLDERS)
    stay |= {name for name, knob in KNOBS.items() if stay.intersection(" or ".join(knob.needs).split(" or "))}
    for name in (name for name in KNOBS if name in others):
        was, now = getattr(former, name), getattr(settings, name)
        text = f"{name} was {show(was)}, and this controller has {show(now)} ({job.sources.get(name, 'default')})"
        if name in stay:
            job.settings = msgspec.structs.replace(job.settings, **{name: was})
            text += f": keeping {show(was)}, because a running job cannot change where or how it saves"
        else:
            text += f": {show(now)} applies from the next round"
        job.tell("settings", text, level="warning")


def refusal(job: JobState, hello: Hello) -> str:
    """Why this agent cannot take part; empty if it can."""
    for given in hello.given:
        if given.name in FOLDERS and given.value is not None and getattr(job.settings, given.name) is None:
            flag = KNOBS[given.name].flag
            return (
                f"agent {hello.agent} was given {given.name} = {show(given.value)} ({given.source}), and the "
                f"controller has none, so nothing would be saved there: pass {flag} to `perdure controller`, "
                "or omit it for the agents"
            )
    return ""


def compare(job: JobState, hello: Hello) -> None:
    """Say which values of an agent do not count."""
    for given in hello.given:
        if given.name not in KNOBS or given in job.other_settings:
            continue  # of a knob that this version does not have, or said before
        counts = getattr(job.settings, given.name)
        if counts == given.value:
            continue
        job.other_settings.add(given)
        job.tell(
            "settings",
            f"agent {hello.agent} was given {given.name} = {show(given.value)} ({given.source}); "
            f"using the controller's {show(counts)} ({job.sources.get(given.name, 'default')})",
            level="warning",
            host=hello.host,
        )
