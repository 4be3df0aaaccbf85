"""Derives each agent's desired state (`Directive`) from the job's state, and sends it if it has changed.

While a round is aborting or the job waits, all agents without orders of their own get the *same* Directive object, so
that the controller encodes it only once.
"""

from itertools import islice

from msgspec.structs import replace

from ....protocol.checkpoints import (
    Certify,
    DaemonOrders,
    Prefetch,
    Prune,
    Replicate,
    Resume,
    SaveId,
    ShardTable,
    Sweep,
    Tier,
)
from ....protocol.control.rank_orders import RankOrders
from ....protocol.exit_codes import ExitCode
from ....protocol.messages.controller_agent import Directive, Kill, Phase, SlotPhase
from ....protocol.names import NO_ROUND
from ....protocol.training import TrainingRecord
from ..saves.after_fault import relays
from ..saves.orders import first_rank, first_writable
from ..saves.ownership import launches
from ..saves.resume import restores, rollback
from ..saves.risk import standby_history
from ..saves.tiers import shard_replication
from ..saves.tracking import extras
from ..state.commands import SendDirective
from ..state.doubts import Reason
from ..state.job_state import JobState
from ..state.phase import ENDING, JobPhase
from ..state.roster import AgentRecord
from ..state.round import RoundState
from . import first_step, kept_code, missing_save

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


def changed_directives(job: JobState) -> list[SendDirective]:
    """Return a directive for each agent in `job.touched` whose desired state differs from the last one sent to it."""
    shared = _shared(job)
    round = job.round
    if shared.phase is Phase.HOLD and job.preview is not None:
        round = job.preview
    assigns_ranks = shared.phase in (Phase.RUN, Phase.HOLD)
    has_orders = job.saves.has_orders or bool(job.copy.orders) or relays.have_orders(job)
    may_have_daemon_orders = has_orders or shared.phase is Phase.END or job.unwritable.test is not None
    tables = _tables(job)

    commands: list[SendDirective] = []
    for name, agent in job.touched.items():
        # `links.attached` sends a disconnected agent its directive when it is back. A replaced agent gets none.
        if not agent.attached or job.roster.agents[name] is not agent:
            continue
        directive = shared
        if assigns_ranks and name in round.assignments_of:
            directive = _with_ranks(directive, round, agent)
        if agent.has_slot_orders or job.round.hang.shown:
            directive = _with_slot_orders(directive, job.round, agent)
        if may_have_daemon_orders or agent.node in tables:
            directive = _with_daemon_orders(directive, job, agent)
        if name in job.editions.first_agents or name in job.editions.lacking:
            directive = replace(directive, code_orders=kept_code.own_orders(job, name, shared.code_orders))
        if name in job.pair_test.orders:
            directive = replace(directive, pair_test=job.pair_test.orders[name])
        if job.sent.get(name) != directive:
            job.sent[name] = directive
            commands.append(SendDirective(name, directive))
    job.touched.clear()
    return commands


# ---- what all agents get --------------------------------------------------------------------------------------


def _shared(job: JobState) -> Directive:
    """Return the part of the desired state that is the same for all agents."""
    phase = _phase(job)
    directive = Directive(
        NO_ROUND,
        phase,
        cause=job.reason,
        code=job.code,
        completed=job.completed,
        exits=job.script.has_exited,
        attempt_id=job.attempt_id,
        daemon_orders=_shared_daemon_orders(job),
        from_script=job.script.changed,
        has_own_group=job.script.has_own_group,
        unmodified_rounds=job.script.unmodified_rounds,
        is_debugged=job.debuggers.suspends_timeouts,
        probe=job.file_systems.inquiry,
        probed=job.file_systems.concluded,
        is_stalled=job.file_systems.suspends_timeouts,
        awaits_copy=job.copy.is_active and job.phase in ENDING,
        code_orders=kept_code.shared_orders(job),
    )
    round = job.round
    if phase is Phase.HOLD and job.preview is not None and not round.assignments:
        round = job.preview
    if not round.assignments:
        return directive

    directive = _with_round(directive, job, round)
    directive = _with_stop(directive, job)
    if phase is Phase.RUN:
        return _with_running_orders(directive, job, round)
    if phase is Phase.ABORT:
        messages = (report.fault.message for report in round.faults.reports.values())
        return replace(directive, cause=next(messages, job.stop.planned), has_failed=bool(round.faults.reports))
    return directive


def _phase(job: JobState) -> Phase:
    """Return what the agents are to do with their ranks."""
    phase = _PHASES[job.phase]
    if phase is Phase.END and job.saves.carried:  # the writer processes would end with the agents
        has_completed = job.budget.first_round > job.round.index
        phase = Phase.RELEASE if has_completed else Phase.ABORT
    if phase is not Phase.END and not job.round.assignments:
        return Phase.HOLD
    return phase


def _with_round(directive: Directive, job: JobState, round: RoundState) -> Directive:
    """Add what describes `round` in every phase."""
    return replace(
        directive,
        round=round.index,
        world_size=round.size,
        group_world_size=len(round.groups),
        master_addr=round.assignments[0].agent.address,
        master_port=round.master_port,
        restarts_processes=_has_nothing_to_finish(job),
        rescue=round.rescue.order,
        plain=job.unmodified_script,
        called_off=round.checkpoints.called_off,
        orders=_rank_orders(job, round),
        first_round=job.training.first_round,
        first_attempt_id=job.training.first_attempt_id,
        save_reply=round.checkpoints.reply,
        carried=job.saves.carried_saves,
        has_lacked_memory=job.saves.has_lacked_memory,
        may_overwrite=round.restart.may_overwrite,
        first_world=job.script.first_world,
        last_worlds=job.script.last_worlds,
    )


def _with_stop(directive: Directive, job: JobState) -> Directive:
    """Add the state of an orderly stop."""
    stop = job.stop
    ends_job = stop.request is not None
    is_ahead = directive.phase is not Phase.END
    return replace(
        directive,
        hold=stop.holds and is_ahead,
        ends=ends_job and is_ahead,
        stop_step=stop.step,
        stop_repeats=stop.repeats,
        own_handlers=ends_job and stop.step >= 0 and stop.own_handlers,
        tentative=stop.tentative is not None,
        needed_bytes=stop.tentative.needed_bytes if stop.tentative is not None else 0,
    )


def _with_running_orders(directive: Directive, job: JobState, round: RoundState) -> Directive:
    """Add what matters only while the ranks are in the training function."""
    return replace(
        directive,
        locate=round.hang.to_locate is not None,
        cancelled=round.checkpoints.cancelled,
        held=restores.held_save(job),
        spills=round.transfers.spills,
        is_local_failing=Tier.LOCAL in job.speeds.failing,
        is_local_off=round.transfers.tier_obstacle is not None,
        room_after=round.transfers.room_after,
        replication_s=job.speeds.replication_s,
        watched_step=job.chaos.watched_step,
        limits=round.limits,
        doubted=round.validation.doubted_steps,
        skips=round.validation.skips,
        skip_ranges=round.validation.skip_ranges,
        chaos=round.chaos,
        standby_history=standby_history.for_ranks(job),
        waiting=round.activities.waiting,
        work=round.activities.work,
        given=tuple(job.sources),
        parts_off=job.parts.off_in(round.index),
        interval_is_off=_is_interval_off(job),
        longest_setup_s=launches.longest_setup_s(job),
        other_options=launches.other_options(job),
        compares_rates=launches.compares_rates(job),
        first_step_s=first_step.limit_s(job),
        is_elastic=_is_elastic(job),
        inquiry=round.stall.inquiry,
        logs_stacks=round.stall.shown,
        spans=job.script.spans,
        asks_rescuable=round.rescue.is_asked,
        megatron_save=job.script.megatron_save,
    )


def _is_interval_off(job: JobState) -> bool:
    name = "save_interval"
    if job.settings.save is None:
        name = "non_persistent_save_interval"
    return name in job.sources and getattr(job.settings, name) is None


def _rank_orders(job: JobState, round: RoundState) -> RankOrders | None:
    is_accepted = round.resume.is_accepted
    if not (job.operator.values or job.operator.questions or is_accepted):
        return None
    orders = round.orders
    return RankOrders(
        round.index,
        job.operator.values,
        orders.question,
        orders.order,
        accepts_resume=is_accepted,
        rollback=rollback.order_for_framework(job),
    )


def _shared_daemon_orders(job: JobState) -> DaemonOrders:
    return DaemonOrders(
        confirmed=job.saves.last_local is not None,
        training=_training_record(job),
        search=job.operator.search,
        awaited_directories=missing_save.awaited_directories(job),
        moved_from=job.saves.moves.left,
        is_all_stored=bool(job.copy.is_all_stored),
    )


def _training_record(job: JobState) -> TrainingRecord | None:
    """Return the record that the checkpoint daemons must store. A job that never starts a round changes none."""
    record = job.training.record
    if record is None or not job.round.assignments:
        return None
    if job.phase in ENDING:
        record = replace(record, standbys=standby_history.at_end(job))
        has_ended = job.code != ExitCode.REQUEUE
        was_stopped = job.stop.request is not None or job.script.exit_step > 0
        ended_early = was_stopped or job.code != ExitCode.COMPLETED
        record = replace(record, has_ended=has_ended, ended_early=ended_early, is_paused=launches.is_paused(job))
        return replace(record, revision=record.revision + 1)
    return record


# ---- what one agent gets --------------------------------------------------------------------------------------


def _with_ranks(directive: Directive, round: RoundState, agent: AgentRecord) -> Directive:
    """Add the agent's rank assignments, and the checkpoint that those ranks resume from."""
    node = agent.node
    orders = directive.orders
    if round.stragglers.report is not None and round.assignments[0].agent is agent:
        orders = replace(orders or RankOrders(round.index), speeds=round.stragglers.report)
    return replace(
        directive,
        orders=orders,
        assignments=round.assignments_of[agent.name],
        local_world_size=round.ranks_on[node],
        group_rank=round.groups[node],
        resume=_resume_for(round, agent),
    )


def _resume_for(round: RoundState, agent: AgentRecord) -> Resume | None:
    """Return the checkpoint that the agent's ranks resume from, with the order to prefetch if any has moved.

    During the set-up, the checkpoint daemon fetches the shards of the ranks that have moved away from them; see
    `checkpoint_io/daemon/prefetch.py`. In a world of another size, only the script knows what a rank reads, so nothing
    is fetched ahead. Neither is a checkpoint that all ranks read from the durable tier.
    """
    plan = round.resumes_from
    if plan is None:
        return None
    ranks = tuple(assignment.rank for assignment in round.assignments_of[agent.name])
    resume = plan.for_node(agent.node, ranks)
    if resume.world_size != round.size or not (resume.holders or resume.stagers):
        return resume
    on_disk = plan.own.get(agent.node, ())
    in_memory = dict(resume.staged)
    moved = tuple(rank for rank in ranks if rank not in on_disk and rank not in in_memory)
    if not moved:
        return resume
    # Several jobs and agents may share a network namespace, even from containers with the same pids.
    address = f"perdure-prefetch-{resume.save.attempt_id}-{agent.process.pid}-{round.index}-{moved[0]}"
    return replace(resume, prefetch=Prefetch(address, moved))


def _with_slot_orders(directive: Directive, round: RoundState, agent: AgentRecord) -> Directive:
    """Add to `directive` the processes that `agent` must kill, start or dump stacks of. If none, return it as is."""
    slots = agent.slots.values()
    kill = tuple(
        Kill(
            record.slot,
            record.state.generation,
            record.condemned,
            planned=record.makes_room,
            timeout=record.kill_timeout,
        )
        for record in slots
        if record.condemned and record.state.phase is not SlotPhase.GONE
    )
    generations = {record.slot: record.wanted for record in slots if record.wanted > record.state.generation}
    ranks = {record.slot: record.start_rank for record in slots if record.start_rank is not None}
    show = tuple(slot for slot in round.hang.shown if slot in agent.slots)
    drained = any(record.dismissed for record in slots) and agent.drained
    if not (kill or generations or ranks or show or drained):
        return directive
    return replace(directive, kill=kill, generations=generations, start_ranks=ranks, show=show, drained=drained)


def _with_daemon_orders(directive: Directive, job: JobState, agent: AgentRecord) -> Directive:
    """Add to `directive` the orders for the agent's checkpoint daemon. If there are none, return it as is."""
    saves = job.saves
    commits = [commit.order for commit in saves.commits.values() if commit.agent == agent.name]
    certified = [save for save, assignee in saves.certifications.items() if assignee == agent.name]
    prunes = _durable_prunes(job, agent)
    replications: tuple[Replicate, ...] = ()
    node = agent.node
    if (node in saves.local_prunes or node in saves.copy_orders) and job.daemons.speaker(node) is agent:
        newest = list(saves.local_prunes.get(node, ()))[-PRUNES_AT_ONCE:]
        prunes += [Prune(save, Tier.LOCAL) for save in newest if not relays.keeps_local_shards(job, save)]
        replications = shard_replication.current_orders(job, node)
    orders = replace(
        directive.daemon_orders,
        commit=tuple(replace(commit, directory=job.former_directory(commit.save)) for commit in commits),
        prune=tuple(prunes),
        certify=tuple(Certify(save, job.former_directory(save)) for save in certified),
        replicate=replications,
        copy=(*job.copy.orders.get(agent.name, {}).values(), *relays.orders_of(job, agent)),
        sweep=_sweeps(job, agent),
        table=_tables(job).get(node),
        write_test=job.unwritable.test if node in job.unwritable.results else None,
    )
    if orders == directive.daemon_orders:
        return directive
    return replace(directive, daemon_orders=orders)


def _durable_prunes(job: JobState, agent: AgentRecord) -> list[Prune]:
    """Return the agent's latest PRUNES_AT_ONCE orders to delete from the durable tier, oldest first."""
    latest_first = (save for save, assignee in reversed(job.saves.durable_prunes.items()) if assignee == agent.name)
    prunes = [_durable_prune(job, save) for save in islice(latest_first, PRUNES_AT_ONCE)]
    prunes.reverse()
    return prunes


def _durable_prune(job: JobState, save: SaveId) -> Prune:
    record = job.saves.records.get(save)
    is_distrusted = record is not None and record.is_distrusted
    return Prune(save, Tier.DURABLE, job.former_directory(save), is_distrusted=is_distrusted)


def _tables(job: JobState) -> dict[str, ShardTable]:
    if job.round.resumes_from is None:
        return {}
    return job.round.resumes_from.tables


def _sweeps(job: JobState, agent: AgentRecord) -> tuple[Sweep, ...]:
    """Return the orders for the agent's checkpoint daemon to delete unfinished checkpoints at the end of the job."""
    if not job.has_dismissed_agents:
        return ()
    ours = [record for record in job.saves.records.values() if record.save.attempt_id == job.attempt_id]
    sweeps: list[Sweep] = []
    first = first_rank(job)
    if first is None or first.lost or not first.attached or job.nodes.has(first.node, Reason.UNWRITABLE):
        first = first_writable(job)
    if job.settings.save is not None and first is agent:
        complete = [record for record in ours if record.durable.complete and not record.durable.dropped]
        # Exempt complete checkpoints whose commit is still outstanding.
        keep = tuple(record.save for record in complete if not record.is_committed)
        sweeps.append(Sweep(job.attempt_id, Tier.DURABLE, keep, extras.to_unmark(job)))
    if job.has_local_tier and job.daemons.speaker(agent.node) is agent:
        keep = tuple(record.save for record in ours if record.local.complete and not record.local.dropped)
        sweeps.append(Sweep(job.attempt_id, Tier.LOCAL, keep))
    return tuple(sweeps)


def _has_nothing_to_finish(job: JobState) -> bool:
    """Whether the round's processes will be replaced, and have neither a rescue to write nor files to flush."""
    recovery = job.budget.recovery
    if recovery.is_single_use or job.round.rescue.is_possible:
        return False
    return recovery.restarts_processes(job.settings)


def _is_elastic(job: JobState) -> bool:
    """Whether the user has asked for a world that may be smaller than the full one."""
    least = job.given_minimum
    return "min_world_size" in job.sources and least is not None and least < job.full_size
