"""Derives each agent's desired state (`Directive`) from the job's state, and sends it if it has changed.

While a round is aborting or the job waits, all agents without orders of their own get the *same* Directive object, so
that the controller encodes it only once.
"""

from itertools import islice

import msgspec

from ....protocol.checkpoints import (
    NO_FAULTS,
    Certify,
    DaemonOrders,
    Prune,
    Replicate,
    ShardTable,
    Sweep,
    Tier,
)
from ....protocol.control.rank_orders import RankOrders
from ....protocol.exit_codes import ExitCode
from ....protocol.messages.controller_agent import Activity, Directive, Kill, Phase, SlotAssignment, Stage
from ....protocol.names import NO_ROUND
from ....protocol.training import TrainingRecord
from ..saves.orders import first_rank
from ..state.commands import SendDirective
from ..state.job_state import JobState
from ..state.phase import ENDING, JobPhase
from ..state.roster import AgentRecord
from ..state.round import RoundState

_PHASES: dict[JobPhase, Phase] = {
    JobPhase.FORMING: Phase.HOLD,
    JobPhase.RUNNING: Phase.RUN,
    JobPhase.COMPLETING: Phase.RUN,
    JobPhase.RELEASED: Phase.RELEASE,
    JobPhase.ABORTING: Phase.ABORT,
    JobPhase.PLANNING: Phase.ABORT,
    JobPhase.STOPPING: Phase.END,
    JobPhase.ENDED: Phase.END,
}

PRUNES_AT_ONCE = 1000
"""The maximum number of deletions per tier in a directive. Setting `most_recent_k` may order far more at once."""

_RUN = Phase.RUN  # enum member lookup is slow in Python 3.11


def changed_directives(job: JobState) -> list[SendDirective]:
    """Return a directive for each agent in `job.touched` whose desired state differs from the last one sent to it."""
    shared, saves = _shared(job), job.saves
    round = job.preview if shared.phase is Phase.HOLD and job.preview is not None else job.round
    seats_of = round.seats_of if shared.phase in (Phase.RUN, Phase.HOLD) else {}
    orders = (saves.publications, saves.durable_prunes, saves.certifications, saves.local_prunes, saves.replicas)
    depots_work = any(orders) or shared.phase is Phase.END
    tables = _tables(job)
    is_witnessed = job.phase is JobPhase.ABORTING and job.round.faults.has_witness
    out: list[SendDirective] = []
    for name, agent in job.touched.items():
        if not agent.attached or job.roster.agents[name] is not agent:
            continue
        directive = shared
        if seats := seats_of.get(name):
            directive = _with_seats(directive, round, agent, seats)
        if agent.has_slot_orders or job.round.hang.shown:
            directive = _with_slot_orders(directive, job.round, agent)
        if (depots_work or agent.node in tables) and (depot := _for_depot(job, agent, shared.depot)) != shared.depot:
            directive = msgspec.structs.replace(directive, depot=depot)
        if (before := job.sent.get(name)) != directive:
            job.sent[name] = directive
            out.append(SendDirective(name, directive, is_witnessed and _only_aborts(before, directive)))
    job.touched.clear()
    return out


def _only_aborts(before: Directive | None, abort: Directive) -> bool:
    """Whether the directive `abort` differs from the previous one, `before`, only in its order to leave the round."""
    return (
        before is not None
        and before.phase is _RUN
        and (before.round, before.hold, before.drained) == (abort.round, abort.hold, abort.drained)
        and abort.rescue is None
        and (before.kill, before.generations, before.depot) == (abort.kill, abort.generations, abort.depot)
    )


def _shared(job: JobState) -> Directive:
    """Return the part of the desired state that is the same for all agents."""
    phase, round = _PHASES[job.phase], job.round
    if phase is Phase.END and job.saves.carried:  # the writer processes would end with the agents
        phase = Phase.RELEASE if job.budget.first_round > round.index else Phase.ABORT
    depot = DaemonOrders(confirmed=job.saves.last_local is not None, training=_training_record(job))
    if job.operator.search or job.saves.moves.left:
        depot = msgspec.structs.replace(depot, search=job.operator.search, moved_from=job.saves.moves.left)
    common = Directive(
        NO_ROUND,
        phase,
        cause=job.reason,
        code=job.code,
        completed=job.completed,
        epoch=job.epoch,
        depot=depot,
        from_script=job.script.changed,
    )
    if job.preview is not None and not round.seats and phase is not Phase.END:
        phase, round = Phase.HOLD, job.preview
    if not round.seats:
        return common if phase is Phase.END else msgspec.structs.replace(common, phase=Phase.HOLD)
    cause = (
        next((f.fault.message for f in round.faults.findings.values()), job.stop.planned)
        if phase is Phase.ABORT
        else job.reason
    )
    ends = job.stop.request is not None
    is_automatic = "auto" in (job.settings.save_interval, job.settings.non_persistent_save_interval)
    return msgspec.structs.replace(
        common,
        round=round.index,
        world_size=round.size,
        group_world_size=len(round.groups),
        master_addr=round.seats[0].agent.address,
        master_port=round.master_port,
        restarts_processes=job.budget.recovery.restarts_processes(job.settings) and not round.rescue.is_possible,
        cause=cause,
        rescue=round.rescue.order,
        hold=(ends or bool(job.stop.planned)) and phase is not Phase.END,
        ends=ends and phase is not Phase.END,
        plain=job.plain,
        stop_step=job.stop.step,
        stop_repeats=job.stop.repeats,
        own_handlers=ends and job.stop.step >= 0 and job.stop.own_handlers,
        tentative=job.stop.tentative is not None,
        needed_bytes=job.stop.tentative.needed_bytes if job.stop.tentative is not None else 0,
        called_off=round.checkpoints.called_off,
        orders=_rank_orders(job, round),
        first_round=job.training.first_round,
        first_epoch=job.training.first_epoch,
        save_verdict=round.checkpoints.verdict,
        exits=phase is Phase.RELEASE and len(round.exited) == round.size,
        locate=phase is Phase.RUN and round.hang.to_locate is not None,
        cancelled=round.checkpoints.cancelled if phase is Phase.RUN else (),
        spills=round.transfers.spills if phase is Phase.RUN else (),
        carried=job.saves.carried_saves,
        watched_step=job.chaos.watched_step if phase is Phase.RUN else -1,
        limits=round.limits if phase is Phase.RUN else None,
        doubted=round.validation.doubted_steps if phase is Phase.RUN else (),
        chaos=round.chaos if phase is Phase.RUN else (),
        faults=job.fault_rate if phase is Phase.RUN and is_automatic else NO_FAULTS,
        waiting=phase is Phase.RUN and round.activities.waiting,
        work=round.activities.work if phase is Phase.RUN else Activity.NONE,
        outside_is_set=phase is Phase.RUN and "rank_out_of_section_timeout" in job.sources,
        warm_up_is_set=phase is Phase.RUN and "section_warmup_timeout" in job.sources,
        soft_is_set=phase is Phase.RUN and "soft_timeout" in job.sources,
        inquiry=round.stall.inquiry if phase is Phase.RUN else 0,
        logs_stacks=round.stall.shown if phase is Phase.RUN else (),
        spans=job.script.spans if phase is Phase.RUN else (),
        may_overwrite=round.restart.may_overwrite,
    )


def _rank_orders(job: JobState, round: RoundState) -> RankOrders | None:
    if not (job.operator.values or job.operator.questions):
        return None
    return RankOrders(round.index, job.operator.values, round.orders.question, round.orders.order)


def _training_record(job: JobState) -> TrainingRecord | None:
    """Return the record that the checkpoint daemons must store. A job that never starts a round changes none."""
    record = job.training.record if job.round.seats else None
    if record is not None and job.phase in ENDING:
        return msgspec.structs.replace(record, has_ended=job.code != ExitCode.REQUEUE, revision=record.revision + 1)
    return record


def _with_seats(
    directive: Directive, round: RoundState, agent: AgentRecord, seats: tuple[SlotAssignment, ...]
) -> Directive:
    node, plan = agent.node, round.resumes_from
    resume = None if plan is None else plan.for_node(node, tuple(seat.rank for seat in seats))
    return msgspec.structs.replace(
        directive, seats=seats, local_world_size=round.ranks_on[node], group_rank=round.groups[node], resume=resume
    )


def _with_slot_orders(directive: Directive, round: RoundState, agent: AgentRecord) -> Directive:
    """Add to `directive` the processes that `agent` must kill, start or dump stacks of. If none, return it as is."""
    slots = agent.slots.values()
    kill = tuple(
        Kill(r.slot, r.state.generation, r.condemned, planned=r.makes_room)
        for r in slots
        if r.condemned and r.state.stage is not Stage.GONE
    )
    generations = {r.slot: r.wanted for r in slots if r.wanted > r.state.generation}
    show = tuple(slot for slot in round.hang.shown if slot in agent.slots)
    drained = any(r.dismissed for r in slots) and agent.drained
    if not (kill or generations or show or drained):
        return directive
    return msgspec.structs.replace(directive, kill=kill, generations=generations, show=show, drained=drained)


def _for_depot(job: JobState, agent: AgentRecord, shared: DaemonOrders) -> DaemonOrders:
    """Return the orders for the agent's checkpoint daemon, including the `shared` ones that all daemons get."""
    saves, name, node = job.saves, agent.name, agent.node
    commits = (each.order for each in saves.publications.values() if each.agent == name)
    publish = tuple(msgspec.structs.replace(each, directory=job.former_directory(each.save)) for each in commits)
    own_prunes = (save for save, whose in reversed(saves.durable_prunes.items()) if whose == name)
    prune = [Prune(save, Tier.DURABLE, job.former_directory(save)) for save in islice(own_prunes, PRUNES_AT_ONCE)][::-1]
    certified = (save for save, whose in saves.certifications.items() if whose == name)
    certify = tuple(Certify(save, job.former_directory(save)) for save in certified)
    replicate: tuple[Replicate, ...] = ()
    if (node in saves.local_prunes or node in saves.replicas) and job.depots.speaker(node) is agent:
        prune += [Prune(save, Tier.LOCAL) for save in list(saves.local_prunes.get(node, ()))[-PRUNES_AT_ONCE:]]
        replicate = tuple(saves.replicas.get(node, {}).values())
    sweep = _sweeps(job, agent) if job.phase in ENDING and not saves.carried else ()
    table = _tables(job).get(node)
    return msgspec.structs.replace(
        shared, publish=publish, prune=tuple(prune), certify=certify, replicate=replicate, sweep=sweep, table=table
    )


def _tables(job: JobState) -> dict[str, ShardTable]:
    return {} if job.round.resumes_from is None else job.round.resumes_from.tables


def _sweeps(job: JobState, agent: AgentRecord) -> tuple[Sweep, ...]:
    """Return the orders for the agent's checkpoint daemon to delete unfinished checkpoints at the end of the job."""
    ours = [record for record in job.saves.records.values() if record.save.epoch == job.epoch]
    sweeps: list[Sweep] = []
    first = first_rank(job)
    if first is None or first.lost or not first.attached:
        first = job.depots.first()
    if job.settings.save is not None and first is agent:
        keep = tuple(r.save for r in ours if r.durable.complete and not r.durable.dropped and not r.published)
        sweeps.append(Sweep(job.epoch, Tier.DURABLE, keep))
    if job.settings.non_persistent_local_ckpt_dir is not None and job.depots.speaker(agent.node) is agent:
        keep = tuple(r.save for r in ours if r.local.complete and not r.local.dropped)
        sweeps.append(Sweep(job.epoch, Tier.LOCAL, keep))
    return tuple(sweeps)
