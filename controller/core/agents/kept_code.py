"""Gives each agent the job's edition, and collects the digests of its kept files.

`policies/processes/editions.py` has the rules for a new edition. The job ends if it needs a process that would import a
changed file, of which that node has only the digest.
"""

from msgspec.structs import replace

from ....protocol.arguments import shown
from ....protocol.exit_codes import ExitCode
from ....protocol.log_events.faults import KeptCodeEvent
from ....protocol.reports.kept_code import CodeOrders, CodeReport, Launch
from ..state.dropped_arguments import warn_of_dropped
from ..state.editions import Edition
from ..state.job_state import JobState
from ..state.phase import ENDING, IN_THE_FUNCTION

LAUNCHES_KEPT = 4096
"""Each node may have a command of its own."""
FIRST_AGENTS = 8
"""How many agents store files at once. In a larger job, the others mostly import the same ones."""
DIGESTS_BYTES = 500_000
"""The most that an edition's digests may take with their paths, so that they fit into a directive."""
_DIGEST_BYTES = 12


def on_agent(job: JobState, agent: str, launch: Launch) -> None:
    """Record the command of an agent that joins. The first one decides whether the attempt is a requeue."""
    editions = job.editions
    edition = editions.current
    if edition is None or not editions.is_chosen:
        edition = _first_edition(job, launch)
    if launch.may_ignore_arguments:
        editions.without_arguments = agent
    if edition.launch_with(launch.digest) is None:
        edition = replace(edition, launches=(*edition.launches, launch)[-LAUNCHES_KEPT:])
    editions.current = edition
    editions.is_chosen = True
    if agent not in editions.first_agents and len(editions.first_agents) < FIRST_AGENTS:
        editions.first_agents = [*editions.first_agents, agent]


def _first_edition(job: JobState, launch: Launch) -> Edition:
    """Continue the previous attempt's edition or begin one, and log what becomes of the appended arguments."""
    edition = Edition(job.editions.next_id(job.began_wall + job.age_s))
    previous = job.editions.current
    if previous is None:
        return edition
    if previous.launch_with(launch.digest) is not None:
        edition = previous
    elif launch.digest in previous.requeued_commands:
        edition = replace(edition, arguments=previous.arguments)
    if edition.arguments:
        job.log(KeptCodeEvent(f"the requeue keeps what a reload has appended: {shown(edition.arguments)}"))
    elif previous.arguments:
        warn_of_dropped(job, shown(previous.arguments))
    return edition


def on_report(job: JobState, report: CodeReport) -> None:
    editions = job.editions
    edition = editions.current
    agent = job.roster.agents.get(report.agent)
    if edition is None or agent is None or report.edition != edition.id:
        return
    if report.lacks_digests:
        editions.lacking.add(report.agent)
    else:
        editions.lacking.discard(report.agent)
    job.touch(agent)
    digests = report.digests | edition.digests
    is_new = len(digests) > len(edition.digests)
    if is_new and sum(len(path.encode()) + _DIGEST_BYTES for path in digests) <= DIGESTS_BYTES:
        editions.current = replace(edition, digests=digests)
        job.touch_all()
    if report.refused is None or job.phase in ENDING:
        return
    text = f"{report.refused} has changed since the job imported it, and node {agent.node} has no copy of that version"
    if job.phase in IN_THE_FUNCTION and report.agent not in job.round.assignments_of:
        job.log(KeptCodeEvent(f"{text}, so it cannot be a hot spare", level="warning", files=(report.refused,)))
    else:
        job.end(ExitCode.STATE_MISMATCH, f"{text}: launch the job again to train with the present files")


def shared_orders(job: JobState) -> CodeOrders:
    editions = job.editions
    if editions.current is None:
        return CodeOrders()
    before_reload = 0 if editions.reload is None else editions.reload.before.id
    return CodeOrders(editions.id, before_reload, len(editions.current.digests), arguments=editions.arguments)


def own_orders(job: JobState, agent: str, shared: CodeOrders) -> CodeOrders:
    editions = job.editions
    orders = shared
    if agent in editions.first_agents:
        orders = replace(orders, turn=editions.first_agents.index(agent))
    if agent in editions.lacking and editions.current is not None:
        orders = replace(orders, digests=editions.current.digests)
    return orders
