"""Code that follows `save` or `should_stop` in a trainer's own loop: real jobs resume exactly or are refused."""

import signal

import pytest

from ...suites import in_release
from ..operator_commands import perdure

pytestmark = pytest.mark.fault

SOURCE = """
import signal, torch

@perdure.resilient
def train(round):
    torch.distributed.init_process_group("gloo")
    torch.manual_seed(0)
    {setup}
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    state = perdure.exact_state(model=model, optimizer=optimizer)
    done = round.checkpointer.restore(state) or 0
    for step in range(done + 1, 6):
        emit("drew", round, step=step, number=torch.rand(1).item())
        with round.update(step, state):
            optimizer.step()
        round.ping(step)
        if step == {hold}:
            emit("holds", round)
            wait_flag("go", round)
        if round.checkpointer.due(step):
            round.checkpointer.save(step, state){wait}
        if round.should_stop(step):
            return emit("stopped", round, step=step)
        if step == 3 and round.rank == 0:
            {trailing}

train()
"""


@pytest.fixture
def start(launch, tmp_path):
    def start(trailing, *, wait="", hold=0, setup="", **knobs):
        source = SOURCE.format(trailing=trailing, wait=wait, hold=hold, setup=setup)
        return launch(source, **{"nproc": 1, "save": tmp_path / "save", "save_interval": 4, **knobs})

    return start


def drawn(job, step):
    return [each.more["number"] for each in job.events("drew", rank=0) if each.more["step"] == step]


def steps(job):
    """Return the steps at which `should_stop` has returned True, and those of the checkpoints."""
    return {each.more["step"] for each in job.events("stopped")}, [each["step"] for each in job.log("checkpoint")]


def test_a_stop_includes_an_evaluation_that_one_rank_runs_for_the_first_time(start):
    job = start("torch.rand(1)", nproc=2, exit_interval=3)
    assert (job.wait_end(), steps(job)) == (0, ({4}, [3]))
    assert "the stop after step 3 waits for the code that follows should_stop" in job.output()
    again = start("torch.rand(1)", nproc=2)
    assert (again.wait_end(), drawn(again, 4)) == (0, drawn(job, 4))


@pytest.mark.release
def test_a_reload_includes_the_evaluation(start):
    job = start("torch.rand(1)", nproc=2, hold=3)
    job.wait_round(0, "holds")
    job.wait_log("running")
    assert perdure(job, "reload", "--no-wait", "--run-dir", job.run_dir)[0] == 0
    job.wait_log("stop_step")
    job.set_flag("go")
    assert (job.wait_end(), steps(job)) == (0, ({4}, [3, 4]))
    first, second = drawn(job, 4)
    assert first == second


@pytest.mark.release
def test_a_save_that_is_waited_for_ends_only_the_job_that_resumes_from_it(start):
    assert start("torch.rand(1)", wait=".wait()", save_interval=3).wait_end() == 0
    again = start("torch.rand(1)", inexact_data="refuse")
    assert again.wait_end() != 0
    assert "changes its random number generators after saving it" in again.output()


def test_an_evaluation_that_outlasts_the_stop_leaves_a_checkpoint_that_is_in_doubt(start):
    job = start('torch.rand(1), wait_flag("never", round)', nproc=2, hold=3, preempt_time=20)
    job.wait_round(0, "holds")
    job.signal_agent(signal.SIGTERM)
    job.wait_log("stop_step")
    job.set_flag("go")
    assert (job.wait_end(), steps(job)) == (143, (set(), [3]))
    again = start("pass", nproc=2)
    assert again.wait_end() == 0
    assert "may not be exact" in again.log("ended")[0]["text"]


def test_a_failure_after_a_save_in_the_last_round_keeps_the_checkpoint(start):
    job = start("torch.rand(-1)", save_interval=3, num_in_job_restarts=0)
    assert job.wait_end() != 0
    assert steps(job) == (set(), [3])


@pytest.mark.release
def test_a_resume_that_skips_the_end_of_an_epoch_is_refused(launch, tmp_path):
    source = """
        import torch

        @perdure.resilient
        def train(round):
            state = {"rate": torch.ones(1)}
            done = round.checkpointer.restore(state) or 0
            for epoch in range(done // 2, 3):
                for step in (2 * epoch + 1, 2 * epoch + 2):
                    with round.update(step, state):
                        round.ping(step)
                    if round.checkpointer.due(step):
                        round.checkpointer.save(step, state)
                    if round.should_stop(step):
                        return
                state["rate"].mul_(0.5)

        train()
        """
    assert launch(source, nproc=1, save=tmp_path / "save", exit_interval=2).wait_end() == 0
    again = launch(source, nproc=1, save=tmp_path / "save", inexact_data="refuse")
    assert again.wait_end() != 0
    assert "changes 'rate' after the inner loop that saved it" in again.output()


def test_a_resume_is_in_doubt_if_a_loop_that_saves_only_at_a_stop_skips_a_change(launch, tmp_path):
    source = """
        import torch

        @perdure.resilient
        def train(round):
            optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
            state = {"optimizer": optimizer, "time_scale": 1.0}
            done = round.checkpointer.restore(state) or 0
            for step in range(done + 1, 7):
                optimizer.step()
                if round.should_stop(step):
                    round.checkpointer.save(step, state)
                    return
                state["time_scale"] *= 0.5

        train()
        """
    assert launch(source, nproc=1, save=tmp_path / "save", exit_interval=5).wait_end() == 0
    again = launch(source, nproc=1, save=tmp_path / "save")
    assert again.wait_end() == 0
    assert "may not be exact" in again.log("ended")[0]["text"]
    assert "changes 'time_scale' after saving it" in again.output()


def test_all_ranks_stop_at_once_if_one_has_a_signal_handler(start):
    job = start("torch.rand(1)", nproc=2, hold=2, setup="round.rank or signal.signal(signal.SIGTERM, lambda *_: None)")
    job.wait_round(0, "holds")
    job.signal_agent(signal.SIGTERM)
    job.wait_log("stop_step")
    job.set_flag("go")
    assert (job.wait_end(), steps(job)) == (143, ({2}, [2]))


@pytest.mark.parametrize(
    ("preparation", "saved"), [in_release("", 2), ('state["step"] = step', 3)], ids=["none", "counter"]
)
def test_a_late_stop_keeps_what_the_trainer_sets_for_its_save(launch, tmp_path, preparation, saved):
    source = f"""
        import torch

        @perdure.resilient
        def train(round):
            state, seen = dict(weight=torch.ones(1), step=0), []
            round.checkpointer.restore(state)
            for step in range(state["step"] + 1, 6):
                with round.update(step, state):
                    round.ping(step)
                if round.should_stop(step):
                    {preparation}
                    round.checkpointer.save(step, state)
                    return
                seen.append(step)

        train()
        """
    job = launch(source, nproc=1, save=tmp_path / "save", exit_interval=2)
    assert (job.wait_end(), max(steps(job)[1])) == (0, saved)
