"""A stop under Slurm names its cause, and the ranks never wait for Slurm's answer."""

import pytest

from perdure.controller.core.state.commands import AskSlurm, Log
from perdure.controller.core.state.events import CLOCK, AllocationEnds, Opened, SlurmAnswered, StopAsked
from perdure.protocol.reports.slurm_job import SlurmJobState

from .....mentions import Mentions
from ...harness import CoreHarness

PREEMPTED = SlurmJobState("RUNNING", is_preempted=True, left_s=8.0)
CANCELLED = SlurmJobState("COMPLETING", left_s=0.0)
SIGNAL = "the signal"


def in_slurm(*, is_running=True):
    core = CoreHarness()
    core.state.is_in_slurm = True
    return core.form() if is_running else core


def signal(core, code=143, agent="n0"):
    core.do(StopAsked(code, SIGNAL, agent, at=None if agent else core.now))


def questions(core):
    return [command.code for command in core.commands if isinstance(command, AskSlurm)]


def stop_ranks(core):
    for slot in core.assigned:
        core.passed(slot, 4)
    core.returns(*core.assigned, left=True)
    for slot in core.states:
        core.gone(slot, 0)


@pytest.mark.parametrize(
    ("code", "answer", "cause"),
    [
        (143, PREEMPTED, "preempted"),
        (75, PREEMPTED, "preempted"),
        (143, SlurmJobState("COMPLETING", is_requeued=True, is_preempted=True), "preempted"),
        (143, SlurmJobState("COMPLETING", is_requeued=True), "requeued"),
        (143, CANCELLED, "scancel"),
        (143, SlurmJobState("COMPLETING", "TimeLimit"), "reached its time limit"),
        (143, SlurmJobState("COMPLETING", "NodeDown"), "NodeDown"),
        (75, SlurmJobState("RUNNING", left_s=110.0), "near its time limit"),
        (75, SlurmJobState("RUNNING", left_s=900.0), None),
        (143, SlurmJobState("RUNNING"), None),
        (143, None, None),
    ],
)
@pytest.mark.parametrize("agent", ["n0", ""])
def test_the_log_and_the_exit_status_name_the_cause_that_slurm_shows(code, answer, cause, agent):
    core = in_slurm()
    signal(core, code, agent)
    core.do(SlurmAnswered(code, answer))
    stop_ranks(core)
    assert (core.finished.code, core.finished.reason) == (code, Mentions(cause, SIGNAL) if cause else SIGNAL)
    (line,) = core.logged("stopping")
    assert line.startswith(f"{core.finished.reason}: all ranks")


@pytest.mark.parametrize(("code", "left_s", "is_explained"), [(75, 900, True), (143, 900, False), (143, 90, True)])
def test_only_sigusr1_may_be_a_long_jobs_early_warning(code, left_s, is_explained):
    core = in_slurm()
    core.now += 8 * 3600
    signal(core, code)
    core.do(SlurmAnswered(code, SlurmJobState("RUNNING", left_s=left_s)))
    (line,) = core.logged("stopping")
    assert ("time limit" in line) == is_explained


@pytest.mark.parametrize(("code", "is_explained"), [(75, True), (143, False)])
def test_without_squeue_the_known_end_explains_only_a_warning(code, is_explained):
    core = in_slurm()
    core.do(AllocationEnds(100.0))
    signal(core, code)
    core.do(SlurmAnswered(code, None))
    assert ("time limit" in core.logged("stopping")[0]) is is_explained


def test_the_ranks_stop_before_the_answer_and_only_the_exit_status_waits():
    core = in_slurm()
    for agent in ("n0", "n1", ""):
        signal(core, agent=agent)
    assert questions(core) == [143]
    stop_ranks(core)
    assert core.ending == (143, SIGNAL)
    assert core.finished is None
    core.do(SlurmAnswered(143, PREEMPTED))
    assert core.finished.reason == core.logged("ending")[-1].partition(": ")[2] == Mentions("preempted")
    events = [line.event for line in core.commands if isinstance(line, Log) and line.event.startswith("stop")]
    assert events == ["stopping", "stop_step"]


def test_the_job_ends_if_no_answer_ever_arrives():
    core = in_slurm()
    signal(core)
    stop_ranks(core)
    core.wait()
    assert core.finished.reason == SIGNAL
    assert core.logged("stopping") == [Mentions(SIGNAL)]
    assert core.logged("stop_late") == []


def test_a_late_answer_gets_its_own_line():
    core = in_slurm()
    signal(core)
    core.do(SlurmAnswered(143, None))
    core.do(SlurmAnswered(143, CANCELLED))
    stop_ranks(core)
    assert core.logged("stopping") == [Mentions(SIGNAL, "all ranks"), Mentions("scancel")]
    assert "scancel" in core.finished.reason


def test_a_job_that_has_not_started_names_the_cause_too():
    core = in_slurm(is_running=False)
    signal(core, agent="")
    core.do(SlurmAnswered(143, CANCELLED))
    assert "scancel" in core.finished.reason


def test_scancel_after_the_warning_replaces_the_cause_with_the_code():
    core = in_slurm()
    signal(core, 75)
    core.do(SlurmAnswered(75, SlurmJobState("RUNNING", left_s=60.0)))
    signal(core, 143)
    core.do(SlurmAnswered(75, PREEMPTED))
    core.do(SlurmAnswered(143, CANCELLED))
    stop_ranks(core)
    assert questions(core) == [75, 143]
    assert (core.finished.code, core.finished.reason) == (143, Mentions("scancel"))


def test_a_failover_controller_asks_again():
    core = in_slurm()
    signal(core)
    core.do(Opened("job", 1, 2, 2, core.settings, is_in_slurm=True))
    assert questions(core) == [143, 143]


@pytest.mark.parametrize(
    "request_", [StopAsked(130, "Ctrl-C", "n0"), StopAsked(75, "the limit", CLOCK), StopAsked(75, "an operator")]
)
def test_slurm_is_not_asked_about_a_stop_with_a_known_cause(request_):
    core = in_slurm()
    core.do(request_)
    assert questions(core) == []
    assert core.logged("stopping") == [Mentions(request_.reason)]
