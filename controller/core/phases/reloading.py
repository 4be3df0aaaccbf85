"""`perdure reload`: restarts the job with a new edition, and answers once the outcome is known.

Rules:
1. A request is refused before the ranks stop if the job cannot take its arguments or its settings.
2. It succeeds when the ranks have finished a step. Only then are its settings applied, as by `perdure set`, so that a
   failed reload has changed and deleted nothing.
3. If the new edition fails (`policies/processes/editions.py`), the command fails once the earlier one has finished a
   step. The operator's next command thus finds a job that trains.
4. An edition also fails if it returns without a step, or finishes none in time. The timeouts of the ranks usually come
   first, but they allow a function that has not pinged to run for ever.
5. A script that has never reported a step succeeds after STEPLESS_S.
"""

from math import inf

from msgspec.structs import replace

from ....protocol.arguments import shown
from ....protocol.config.given_sections import DEFAULT_LIMITS
from ....protocol.control.operator_request import Action, OperatorRequest
from ....protocol.control.rank_orders import StepQuestion
from ....protocol.messages.controller_agent import Activity
from ..policies.moves import plans
from ..policies.processes import editions
from ..policies.requests import operator_settings, script_requests
from ..saves.ownership import launches
from ..state import wording
from ..state.editions import Reload, ReloadRequest
from ..state.job_state import JobState
from ..state.operator import PendingRequest
from ..state.phase import ENDING, IN_THE_FUNCTION, JobPhase, Timer
from . import planned_restart, requested_steps

ARGUMENTS_BYTES = 32_000
"""The most that all reloads of an edition may append, because each directive carries it."""
STEPLESS_S = 60.0
SLOWER = 3
"""How many times longer than any earlier one the set-up and the first step may take, besides their timeouts."""


def begin(job: JobState, request: OperatorRequest, title: str) -> str:
    """Plan the restart for a reload. Return why it is refused, or an empty string."""
    if refusal := _refusal(job, request) or plans.plan_restart(job, title, renews=True):
        return refusal
    job.editions.requested.append(ReloadRequest(request, title))
    return ""


def _refusal(job: JobState, request: OperatorRequest) -> str:
    stop = job.stop
    if job.phase is JobPhase.FORMING:
        return "the job has not begun its first round: try again once it trains"
    # Ranks check the new code when they report their last step, which they have done already.
    if stop.planned and stop.step >= 0 and not stop.renews and job.phase in IN_THE_FUNCTION:
        return f"the ranks are already stopping ({stop.planned}) and cannot check the new code; try again"
    if request.arguments and (refusal := _refusal_of_arguments(job, request)):
        return refusal
    return operator_settings.refusal(job, request.values) if request.values else ""


def _refusal_of_arguments(job: JobState, request: OperatorRequest) -> str:
    state = job.editions
    if state.without_arguments is not None:
        why = "so it may not pass arguments on: put them into your shell script, and reload without arguments"
        return f"the command of agent {state.without_arguments} is no Python program, {why}"
    words = [*request.arguments, *(word for each in state.requested for word in each.request.arguments)]
    words += state.arguments
    size = sum(len(word.encode()) + 1 for word in words)
    if size > ARGUMENTS_BYTES:
        return f"the appended arguments would have {size} bytes, and may have {ARGUMENTS_BYTES}: put them into a file"
    return ""


# ---- until the first step -------------------------------------------------------------------------------------


def follow(job: JobState) -> bool:
    """Take the reload's next step, if any. Return whether something has changed. Runs in every phase of the job."""
    reload = job.editions.reload
    assert reload is not None, "the rule runs only during a reload"
    if editions.has_trained(job, reload) or _have_all_answered(job, reload):
        return _conclude(job, reload, "the job has finished a step")
    if job.phase in ENDING:
        return _answer_at_end(job, reload)
    if reload.failure is not None and not job.editions.has_gone_back:
        return _leave_edition(job, reload)
    round = job.round
    if job.phase not in IN_THE_FUNCTION or round.index < reload.first_round or round.to_enter or round.faults.reports:
        job.disarm(Timer.RELOAD)
        return False
    if reload.failure is None and _has_returned_without_step(job, reload):
        return _give_up(job, reload, "the script has ended without running a step")
    if round.orders.question is None:  # a question ends with its round, so each round is asked
        requested_steps.put_question(job, StepQuestion(0, after_step=editions.resumed_step(job)))
        reload.question = job.operator.questions
    return job.has_waited(Timer.RELOAD, _limit_s(job, reload)) and _on_timeout(job, reload)


def _have_all_answered(job: JobState, reload: Reload) -> bool:
    round = job.round
    question = round.orders.question
    if question is None or question.number != reload.question:
        return False
    if job.phase not in IN_THE_FUNCTION or round.faults.reports or job.editions.failed_after == round.index:
        return False
    return not job.roster.has_any(requested_steps.owes_an_answer, question.number)


def _has_returned_without_step(job: JobState, reload: Reload) -> bool:
    """A loop reports a step even if it has none left to run."""
    if job.round.to_return or job.stop.holds or not reload.has_steps:
        return False
    phase = job.script.phase
    return job.round.highest_step() < 0 and (phase.round < 0 or not phase.has_ended)


def _expects_steps(job: JobState, reload: Reload) -> bool:
    return reload.has_steps or job.script.phase.round >= 0


def _limit_s(job: JobState, reload: Reload) -> float:
    if not _expects_steps(job, reload):
        return STEPLESS_S
    setup_s = job.settings.section_timeouts.get("setup", inf)
    if setup_s == inf:
        setup_s = DEFAULT_LIMITS["setup"]
    earlier_s = launches.longest_setup_s(job) + job.training.longest_first_step_s
    return job.settings.startup_timeout + 2 * setup_s + SLOWER * earlier_s


def _on_timeout(job: JobState, reload: Reload) -> bool:
    round = job.round
    if not _expects_steps(job, reload):
        return _conclude(job, reload, f"the script reports no steps, and has run for {STEPLESS_S:g} s")
    if not reload.has_steps:  # the loop has begun during the short wait
        reload.has_steps = True
        return True
    if round.activities.work is Activity.DECLARED:  # that work has its own timeout
        return True
    late = [rank for rank, each in round.assignments.items() if requested_steps.owes_an_answer(each, reload.question)]
    if len(late) < round.size:  # the others may report no steps
        return _conclude(job, reload, f"the job, except for {wording.ranks(late)}, has reported a step")
    limit = f"{_limit_s(job, reload):g} s (a longer startup_timeout extends that)"
    return _give_up(job, reload, f"{wording.ranks(late)} finished no step within {limit}")


def _give_up(job: JobState, reload: Reload, why: str) -> bool:
    if reload.failure is None:
        editions.go_back(job, why)
    else:
        editions.fail(job, f"{reload.failure}; the job has gone back to {editions.earlier(job)}, but {why}")
    return True


def _leave_edition(job: JobState, reload: Reload) -> bool:
    """Have the processes of a failed edition replaced. Return whether that ends their round."""
    job.disarm(Timer.RELOAD)
    script_requests.restore_settings(job, reload.script_settings)
    job.stop.renews = True
    if job.phase not in IN_THE_FUNCTION or job.round.faults.reports or job.stop.request is not None:
        return False
    job.stop.planned = job.stop.planned or "the return from a failed reload"
    planned_restart.leave_round(job)
    return True


def _answer_at_end(job: JobState, reload: Reload) -> bool:
    """Answer the commands. The reload stays open, so that the next attempt gets the earlier edition."""
    reason, _, _ = job.reason.partition("\n")
    error = f"the job is ending before it has finished a step ({reason})"
    if reload.failure is not None:
        error = f"{reload.failure}; {error}"
    for each in reload.requests:
        editions.report(job, each, error=f"{error}, so a requeue runs {editions.earlier(job)}")
    reload.requests = []
    reload.failure = reload.failure or error
    return False


# ---- after the first step -------------------------------------------------------------------------------------


def _conclude(job: JobState, reload: Reload, evidence: str) -> bool:
    if reload.failure is not None:
        editions.fail(job, f"the job has gone back, and trains on with {editions.earlier(job)}: {reload.failure}")
        return True
    if job.completed > reload.progress[0]:
        evidence = "the training has completed"
    text = f"{evidence} with the present code"
    if arguments := job.editions.arguments:
        text += f" and the appended arguments {shown(arguments)}, which a new launch needs on its command line"
    for each in editions.close_reload(job):
        if each.request.values:
            _queue_settings(job, replace(each, outcome=text))
        else:
            editions.report(job, each, text=text)
    return True


def _name_of_settings(asked: ReloadRequest) -> str:
    return f"{asked.request.name} settings"


def _queue_settings(job: JobState, asked: ReloadRequest) -> None:
    request = OperatorRequest(_name_of_settings(asked), Action.SET, asked.request.who, values=asked.request.values)
    pending = PendingRequest(request, f"the settings of {asked.title}")
    pending.wait(job.now, job.settings.save_timeout)
    job.operator.pending.append(pending)
    job.editions.setting.append(asked)


def report_settings(job: JobState) -> bool:
    """Report the reloads whose settings have been applied or refused."""
    for asked in tuple(job.editions.setting):
        answer = job.operator.answers.pop(_name_of_settings(asked), None)
        if answer is None:
            continue
        job.editions.setting.remove(asked)
        if answer.refusal:
            editions.report(job, asked, error=f"{asked.outcome}, but its settings have failed: {answer.refusal}")
        else:
            editions.report(job, asked, text=f"{asked.outcome}; {answer.text}")
    return False
