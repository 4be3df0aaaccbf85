"""Makes the controller's settings apply to the whole job, and logs any that conflict with them.

Rules:
1. An agent's Hello lists its explicitly set values. Each one that differs from the controller's is logged once, however
   many agents have it and however often they reconnect.
2. An agent with a checkpoint directory for a tier that the job does not use is refused, because with only a warning the
   user could find out days later that nothing was saved. Before the first round, this also ends the job. It does not
   apply to an edit of the settings file, which a node without the job's copy of that file may have read.
3. A controller that the user starts does not know the script's command, and takes any start for a requeue. If it has
   ignored an edit for that reason, an agent with another command ends the job: the edit was meant for that command.
4. Nodes that disagree on `--nnodes` before the first round end the job, because its size would depend on the order in
   which they join. For a later node that is a warning, as is a `--node-rank` that two nodes share: ranks stay unique.
"""

from collections.abc import Mapping

from msgspec.structs import replace

from ....protocol.config.knobs import Value, show
from ....protocol.host.text import counted
from ....protocol.log_events.job import AllocationEvent, SettingsEvent
from ....protocol.messages.controller_agent import Hello
from ....protocol.names import AgentName
from ....protocol.settings import KNOBS, LOCAL, SAVE
from ..state.commands import KeepSettings
from ..state.job_state import JobState

DIRECTORIES = (SAVE, LOCAL)


def note_edits(job: JobState, values: Mapping[str, Value]) -> None:
    """Mark the `values` that have just been set, if a reload has taken them from the job's settings files."""
    if not any(each.request.values == values for each in job.editions.setting):
        return
    stored = job.operator.stored
    for name in values.keys() & stored.keys():
        stored[name] = replace(stored[name], is_edit=True)
    job.commands.append(KeepSettings(dict(stored)))


def refusal(job: JobState, hello: Hello) -> str:
    """Return why the agent's settings prevent it from joining, or an empty string."""
    kept = None if job.editions.is_chosen else job.editions.current
    if job.ignores_edits and kept is not None and not kept.passes_settings_to(hello.launch.digest):
        return (
            f"the controller has kept the settings files of the previous attempt, but agent {hello.agent} has another "
            "command: launch the job again, which then takes the present files"
        )
    may_be_edited = job.ignores_edits or bool(job.round.assignments)
    for given in hello.given:
        if may_be_edited and not given.source.startswith(("-", "PERDURE_")):
            continue
        if given.name in DIRECTORIES and given.value is not None and getattr(job.settings, given.name) is None:
            flag = KNOBS[given.name].flag
            return (
                f"agent {hello.agent} was given {given.name} = {show(given.value)} ({given.source}), and the "
                f"controller has none, so nothing would be saved there: pass {flag} to `perdure controller`, "
                "or omit it for the agents"
            )
    if not job.round.assignments and (text := _nnodes_conflict(job, hello)):
        return f"{text}: pass the same --nnodes on every node"
    return ""


def _nnodes_conflict(job: JobState, hello: Hello) -> str:
    """Describe how the agent's `--nnodes` differs from that of the job's first agent; empty if it does not."""
    own = _nnodes(hello)
    if not own or job.nnodes is None:
        return ""
    name, first = job.nnodes
    # Before the first round, the first agent's value binds the others only while that agent is still there.
    if first == own or (not job.round.assignments and not _is_other_agent(job, name, hello)):
        return ""
    return f"agent {hello.agent} was given --nnodes={own}, but agent {name} was given --nnodes={first}"


def _nnodes(hello: Hello) -> str:
    if not hello.min_agents:
        return ""
    return f"{hello.min_agents}:{hello.expected}" if hello.min_agents < hello.expected else str(hello.expected)


def _is_other_agent(job: JobState, name: AgentName, hello: Hello) -> bool:
    """Whether the agent `name` is connected, and is not the one that `hello` comes from or replaces."""
    return name != hello.agent and job.roster.agents.get(name) in job.roster.attached


def compare_layout(job: JobState, hello: Hello) -> None:
    """Warn if a new agent's `--nnodes` or `--node-rank` conflicts with that of another agent."""
    if text := _nnodes_conflict(job, hello):
        kept = "the job keeps its minimum size, and may grow to the greater maximum"
        job.log(SettingsEvent(f"{text}: {kept}", level="warning", host=hello.host))
    elif _nnodes(hello) and (job.nnodes is None or job.nnodes[1] != _nnodes(hello)):
        job.nnodes = hello.agent, _nnodes(hello)
    if not hello.has_node_rank:
        return
    other = job.node_ranks.get(hello.order)
    job.node_ranks[hello.order] = hello.agent
    if other is not None and _is_other_agent(job, other, hello):
        text = f"agents {other} and {hello.agent} were both given --node-rank={hello.order}"
        fix = "so their names decide the order of their ranks: give each node its own --node-rank"
        job.log(SettingsEvent(f"{text}, {fix}", level="warning", host=hello.host))


def check_cpus(job: JobState, hello: Hello) -> None:
    """Warn of the first agent whose ranks with GPUs have to share CPUs. A rank needs one to keep its GPU busy."""
    ranks = min(len(hello.slots), hello.gpus)
    if hello.cpus >= ranks or job.has_warned_of_cpus:
        return
    job.has_warned_of_cpus = True
    text = f"node {hello.node} has only {counted(hello.cpus, 'CPU')} for {ranks} ranks with GPUs, which slows them"
    fix = "request several CPUs per rank, under Slurm with --cpus-per-task"
    job.log(AllocationEvent(f"{text}: {fix}", level="warning", host=hello.host))


def compare(job: JobState, hello: Hello) -> None:
    """Warn of each setting that an agent was given with another value than the controller's, which takes precedence."""
    for given in hello.given:
        if given.name not in KNOBS or given in job.other_settings:
            continue  # unknown to this version, or already logged
        effective = getattr(job.settings, given.name)
        if effective == given.value:
            continue
        job.other_settings.add(given)
        job.log(
            SettingsEvent(
                f"agent {hello.agent} was given {given.name} = {show(given.value)} ({given.source}); "
                f"using the controller's {show(effective)} ({job.sources.get(given.name, 'default')})",
                level="warning",
                host=hello.host,
            )
        )
