"""Which exit code `perdure requeue` believes, and for which lost tasks an agent cancels its step."""

import pytest

from perdure.cli.launch.launch_registry import LaunchRegistry
from perdure.cli.launch.launches import Launch
from perdure.cli.launch.requeue_command import outcome_of_step
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.run_files.step_files import StepFiles

SLURM = {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"}


@pytest.fixture
def run_dir(tmp_path, monkeypatch):
    for name, value in SLURM.items():
        monkeypatch.setenv(name, value)
    return tmp_path / "7"


def launch(run_dir, verdict, exited="ab", *, restarts=1, steps=1, oom=False):
    """Leave the files of steps that have run at once with the agents a and b."""
    registry = LaunchRegistry(run_dir)
    for step in range(steps):
        registry.enter(Launch(f"step {step}", "7", restarts, agents=2))
    registry.close()
    if verdict is not None:
        RunDirectory(run_dir).write_exit_status(verdict, "ended")
    for agent in exited:
        StepFiles(run_dir, SLURM).note_exit(agent, is_task=True, has_seen_oom=oom)


@pytest.mark.parametrize("srun_code", [1, 137])
@pytest.mark.parametrize("verdict", [0, 75, 93, 143])
@pytest.mark.parametrize("casualty", [{"exited": "a"}, {"oom": True}])
def test_the_verdict_counts_after_a_lost_task_or_an_oom_kill(run_dir, srun_code, verdict, casualty):
    launch(run_dir, verdict, **casualty)
    assert outcome_of_step(run_dir, srun_code) == (verdict, False)


def test_an_agent_that_was_lost_and_has_exited_counts_as_a_lost_node(run_dir):
    launch(run_dir, 75)
    StepFiles(run_dir, SLURM).note_lost({"b": "n1"})
    assert outcome_of_step(run_dir, 1) == (75, False)


@pytest.mark.parametrize("situation", [{}, {"exited": "a", "restarts": 0}, {"exited": "a", "steps": 2}])
@pytest.mark.parametrize("verdict", [0, 75])
def test_sruns_code_counts_without_a_loss_for_another_run_and_with_several_jobs(run_dir, verdict, situation):
    launch(run_dir, verdict, **situation)
    assert outcome_of_step(run_dir, 1) == (1, False)


@pytest.mark.parametrize(("exited", "code"), [("ab", 1), ("a", 0)])
def test_an_elastic_job_below_its_maximum_has_lost_a_task_only_if_one_of_the_steps_is_missing(run_dir, exited, code):
    registry = LaunchRegistry(run_dir)
    registry.enter(Launch("step 0", "7", 1, agents=3))
    registry.close()
    RunDirectory(run_dir).write_exit_status(0, "ended")
    for agent in exited:
        StepFiles(run_dir, SLURM | {"SLURM_STEP_NUM_TASKS": "2"}).note_exit(agent, is_task=False, has_seen_oom=False)
    assert outcome_of_step(run_dir, 1) == (code, False)


@pytest.mark.parametrize(
    ("restarts", "earlier", "may_requeue"),
    [
        ("0", [], True),
        ("1", ["0"], True),
        ("1", [], False),  # a run directory with the date in its name
        ("0", ["0"], False),  # the second program of a batch script
        ("1", ["0", "1", "1"], False),
    ],
)
def test_a_killed_step_may_be_requeued_only_if_its_retries_are_counted(tmp_path, restarts, earlier, may_requeue):
    last_attempt = None
    for index, count in enumerate([*earlier, restarts]):
        attempt = tmp_path / str(index)
        attempt.mkdir()
        StepFiles(attempt, SLURM | {"SLURM_RESTART_COUNT": count}).note_begun(last_attempt)
        last_attempt = attempt
    assert ((attempt / "step" / "begun").read_text() == f"7-{restarts}\n") == may_requeue


def test_a_completed_training_does_not_hide_that_the_next_srun_has_failed(run_dir):
    launch(run_dir, 0, exited="a")
    assert [outcome_of_step(run_dir, 1)[0] for _ in range(2)] == [0, 1]


def test_a_step_without_a_verdict_of_its_own_was_killed(run_dir):
    RunDirectory(run_dir).write_exit_status(75, "the previous attempt")
    launch(run_dir, None, exited="")
    assert outcome_of_step(run_dir, 137) == (137, True)


def test_the_generated_scripts_controller_is_terminated_after_a_killed_step(run_dir, monkeypatch):
    launch(run_dir, 143, exited="")
    (run_dir / "started").touch()
    monkeypatch.setenv("SLURM_OOM_KILL_STEP", "0")
    monkeypatch.setenv("PERDURE_RUN_DIR", str(run_dir))
    assert outcome_of_step(run_dir, 137) == (137, True)


@pytest.mark.parametrize(
    ("exits", "nodes"),
    [
        ({"a": True, "b": True}, {"node c"}),
        ({"a": True}, set()),
        ({"a": True, "b": False}, set()),
        ({"a": True, "b": True, "c/0": True}, set()),
    ],
)
def test_srun_waits_in_vain_only_when_all_live_tasks_have_ended(tmp_path, exits, nodes):
    files = StepFiles(tmp_path, SLURM)
    files.note_lost({"c/0": "node c"})
    StepFiles(tmp_path, {"SLURM_JOB_ID": "7"}).note_exit("b", is_task=True, has_seen_oom=False)  # an earlier run's
    for agent, is_task in exits.items():
        files.note_exit(agent, is_task=is_task, has_seen_oom=False)
    assert files.awaited_nodes(3) == nodes
