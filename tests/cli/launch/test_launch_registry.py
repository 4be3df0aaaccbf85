"""Which job each launch of a Slurm allocation belongs to, and which agent starts its controller."""

import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from perdure.cli.control.live_job import locate
from perdure.cli.job_selection import find_viewed_job
from perdure.cli.launch import joining, launch_liveness, torchrun_options
from perdure.cli.launch.launch_registry import LaunchRegistry
from perdure.cli.launch.launcher import find_place
from perdure.cli.launch.launches import Launch
from perdure.cli.launch.slurm_step import join_allocation
from perdure.cli.main import build_parsers, main
from perdure.controller.journal.run_directory import RunDirectory
from perdure.protocol.config.rules import ConfigurationError
from perdure.protocol.settings import Settings

PARSER = build_parsers("run")[1]["run"]


class Allocation:
    def __init__(self, run_dir):
        self.run_dir, self.registries = run_dir, []

    def task(self, step, line="t.py", task=0, tasks=2, settings=None, **environ):
        slurm = {"JOB_ID": 7, "STEP_ID": step, "PROCID": task, "STEP_NUM_TASKS": tasks}
        environ = {f"SLURM_{name}": str(value) for name, value in slurm.items()} | environ
        args = PARSER.parse_args(line.split())
        torchrun_options.apply(args, environ)
        place = find_place(environ, args.job, args.agents)
        member = join_allocation(args, environ, place, settings or Settings(), self.run_dir, joining.Joining())
        self.registries.append(member.registry)
        return member

    def controller(self, agents=0, after_s=0):
        self.registries.append(registry := LaunchRegistry(self.run_dir))
        return registry.announce_controller(Launch("", "7", agents=agents, began=time.time() + after_s), 600)

    def end(self, code=0):
        RunDirectory(self.run_dir).write_exit_status(code, "ended")

    def kill(self):
        for registry in self.registries:
            registry.close()


@pytest.fixture
def slurm(tmp_path):
    allocation = Allocation(tmp_path / "7")
    yield allocation
    allocation.kill()


def test_tasks_of_steps_that_start_at_once_agree(slurm):
    tasks = [(step, task) for task in range(4) for step in range(4)]
    with ThreadPoolExecutor(len(tasks)) as pool:
        members = list(pool.map(lambda each: slurm.task(each[0], task=each[1], tasks=4), tasks))
    indices = [each.index for each in members]
    assert (sorted(indices[:4]), indices) == ([0, 1, 2, 3], indices[:4] * 4)
    assert [each.starts_controller for each in members] == [True] * 4 + [False] * 12


@pytest.mark.parametrize("ending", [Allocation.end, Allocation.kill])
def test_a_later_step_reuses_the_directory(slurm, ending, monkeypatch):
    monkeypatch.setattr(launch_liveness, "WATCH_S", 0.01)
    slurm.task(0)
    ending(slurm)
    assert [slurm.task(1, "other.py").index, slurm.task(2).index] == [0, 1]
    assert len(list(slurm.run_dir.glob("launches/beat-*"))) == 2


def test_launches_and_controllers_are_seen_although_locks_are_local(slurm, monkeypatch):
    monkeypatch.setattr(launch_liveness, "BEAT_S", 0.05)

    def on_another_node(*arguments, **options):
        (slurm.run_dir / "launches" / "alive").unlink()  # the new file has none of the locks
        return slurm.task(*arguments, **options)

    slurm.controller()
    assert not on_another_node(0).starts_controller
    assert [on_another_node(1).index, on_another_node(0, task=1).index] == [1, 0]
    slurm.registries[1].close()  # the first task's node is lost
    with pytest.raises(ConfigurationError, match="step 0 of Slurm job 7 is running in it"):
        on_another_node(2, "--run-dir=7 t.py")


def test_a_slow_task_follows_its_step_although_another_directory_has_become_free(slurm):
    first, second = slurm.task(0), slurm.task(1)
    slurm.end()
    assert slurm.task(1, task=1).index == 1
    assert (first.other_jobs(), second.other_jobs()) == (["step 1 of Slurm job 7"], [])


@pytest.mark.parametrize(("line", "variable"), [("t.py {0}", ""), ("t.py {0} --time={1}", ""), ("t.py", "{0}")])
def test_steps_find_their_directories_after_a_requeue_despite_orphans(slurm, line, variable):
    def start(names, count):
        return {
            name: slurm.task(step, line.format(name, count), LR=variable.format(name), SLURM_RESTART_COUNT=count).index
            for step, name in enumerate(names)
        }

    assert start("abc", "0") == start("cab", "1") == {"a": 0, "b": 1, "c": 2}


def test_steps_of_one_node_form_a_job_for_each_address(slurm):
    lines = (f"--nnodes=2 --node-rank={rank} --master-addr={host} --rdzv-id=7 t.py" for rank in "10" for host in "ab")
    assert [slurm.task(step, line, tasks=1).index for step, line in enumerate(lines)] == [0, 1, 0, 1]


def test_standalone_tasks_are_separate_jobs(slurm):
    assert [slurm.task(0, "--standalone t.py", task).index for task in (0, 1)] == [0, 1]


def test_a_named_job_admits_only_steps_with_its_command(slurm):
    members = [slurm.task(step, PERDURE_JOB="x") for step in (0, 1)]
    assert [(each.index, each.starts_controller) for each in members] == [(0, True), (0, False)]
    for line, environ in (("other.py", {"PERDURE_JOB": "x"}), ("--run-dir=7 t.py", {})):
        with pytest.raises(ConfigurationError, match="step 0 of Slurm job 7 is running in it"):
            slurm.task(2, line, **environ)


def test_a_named_job_does_not_admit_a_step_with_other_settings(slurm):
    slurm.task(0, settings=Settings(save="/a"), PERDURE_JOB="x")
    with pytest.raises(ConfigurationError, match="is another job"):
        slurm.task(1, settings=Settings(save="/b"), PERDURE_JOB="x")


def test_a_further_node_joins_the_job_that_has_its_command(slurm):
    assert [slurm.task(0, "a.py").index, slurm.task(1, "b.py").index] == [0, 1]
    assert [slurm.task(2, f"--agents=2 {name}.py", tasks=1).index for name in "bac"] == [1, 0, 2]


@pytest.mark.parametrize("environ", [{}, {"PERDURE_RUN_DIR": "7"}])
def test_a_smaller_step_brings_a_node_back_to_the_users_controller(slurm, environ):
    slurm.controller()
    slurm.task(0, **environ)
    assert [slurm.task(1, tasks=1, **environ).index, slurm.task(2, "other.py", tasks=1).index] == [0, 1]


def test_a_job_knows_the_named_jobs_of_its_allocation(slurm, tmp_path):
    first = slurm.task(0)
    for name, allocation in (("elsewhere", "8"), ("named", "7")):
        slurm.run_dir = tmp_path / name
        slurm.task(1, PERDURE_JOB=name, SLURM_JOB_ID=allocation)
    assert first.other_jobs() == ["step 1 of Slurm job 7"]
    slurm.end()
    assert first.other_jobs() == []


@pytest.mark.parametrize(("line", "delays"), [("t.py", [0, 30, 60, 90, 0]), ("--external-controller t.py", [0] * 5)])
def test_a_few_nodes_stand_by_to_start_the_controller(slurm, line, delays):
    assert [slurm.task(0, line, task, 5, SLURM_NODEID=str(task)).takeover_delay_s for task in range(5)] == delays


def test_the_users_controller_serves_one_launch(slurm):
    slurm.controller()
    assert [slurm.task(step).starts_controller for step in (0, 1)] == [False, True]
    slurm.end()
    assert slurm.task(2).starts_controller


def test_the_users_controller_may_wait_for_several_steps(slurm):
    slurm.controller(agents=4)
    assert [slurm.task(step).index for step in (0, 1)] == [0, 0]


@pytest.mark.parametrize(("code", "is_replaced"), [(78, False), (130, True)])
def test_a_controller_that_refused_its_settings_is_not_replaced(slurm, code, is_replaced, monkeypatch):
    monkeypatch.setattr(launch_liveness, "WATCH_S", 0.01)
    slurm.controller()
    slurm.end(code)
    slurm.kill()
    assert slurm.task(0).starts_controller is is_replaced


def test_a_controller_cannot_take_a_job_that_has_run_for_long(slurm):
    slurm.task(0)
    assert slurm.controller(after_s=601) is None
    assert slurm.controller().is_external


@pytest.fixture
def parse(slurm, tmp_path, monkeypatch):
    """Parses an operator's command in a shell of the allocation."""
    slurm.run_dir = tmp_path / "perdure-runs" / "7"
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    for name in ("PERDURE_JOB", "PERDURE_RUN_DIR"):
        monkeypatch.delenv(name, raising=False)
    return lambda *words: build_parsers(words[0])[0].parse_args(words)


def test_commands_do_not_silently_pick_one_of_several_jobs(slurm, parse, capsys):
    slurm.task(0, "a.py")
    assert locate(parse("stop")) == slurm.run_dir
    slurm.task(1, "b.py")
    capsys.readouterr()
    assert main(["stop"]) == 78
    assert "--job 7 or 7.job2" in capsys.readouterr().err
    assert locate(parse("stop", "--job", "7")) == slurm.run_dir
    assert find_viewed_job(parse("status")).name == "7"
    assert "7.job2" in capsys.readouterr().err
    (slurm.run_dir / "verdict.json").touch()
    assert locate(parse("stop")).name == "7.job2"


def test_commands_accept_the_id_that_squeue_shows_for_an_array_element(slurm, parse):
    slurm.task(0, SLURM_ARRAY_JOB_ID="5", SLURM_ARRAY_TASK_ID="1")
    assert locate(parse("stop", "--job", "5_1")) == slurm.run_dir
    assert find_viewed_job(parse("status", "5_1")).name == "7"
    assert locate(parse("stop", "--job", "5_2")).name == "5_2"


def test_a_stored_table_opens(slurm):
    RunDirectory(slurm.run_dir)
    (slurm.run_dir / "launches").mkdir()
    shutil.copy(Path(__file__).parents[2] / "stored" / "launches-1.json", slurm.run_dir / "launches" / "2.json")
    assert slurm.task(0, "-- python t.py A", SLURM_JOB_ID="6", SLURM_RESTART_COUNT="1").index == 1
