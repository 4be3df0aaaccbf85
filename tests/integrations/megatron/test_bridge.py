"""Each block of Megatron Bridge's resiliency configuration, through the real `pretrain()` with real faults."""

import signal
from pathlib import Path

import pytest

from ...faults.restart_parts import assert_divided, restarts_in
from .jobs import (
    BRIDGES,
    DEADLINE_S,
    LAYOUTS,
    SHORT,
    logged,
    options,
    processes,
    reports,
    resume_results,
    resumed_from,
    size_of,
    tracked_step,
    weights,
)
from .manual import assert_shown

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]


def layouts(usual, spares=0):
    """Run a test with the layout `usual`, and before a release with all others."""
    cases = []
    for layout in LAYOUTS:
        marks = [pytest.mark.gpus(size_of(layout) + spares)]
        if layout != usual:
            marks.append(pytest.mark.release)
        cases.append(pytest.param(layout, marks=marks))
    return pytest.mark.parametrize("layout", cases)


@pytest.mark.timed
@layouts("tp", spares=1)
def test_in_process_restart_with_a_spare_survives_each_kind_of_fault(pretrain, undisturbed, layout):
    size = size_of(layout)
    restart = {
        "enabled": True, "granularity": "rank", "active_world_size": size, "max_iterations": 20, "soft_timeout": 8.0,
        "hard_timeout": 12.0, "heartbeat_interval": 2.0, "heartbeat_timeout": 40.0, "barrier_timeout": 100.0,
        "completion_timeout": 90.0, "last_call_wait": 0.5, "termination_grace_time": 2.0, "empty_cuda_cache": False,
        "max_rank_faults": 7, "monitor_process_logdir": "logs", "monitor_thread_interval": 2.0,
    }  # fmt: skip
    train = {**SHORT, "exit_signal_handler": True, "exit_signal_handler_for_dataloader": True}
    faults = ("raise:1:2", "kill:0:6", "hang:1:8", "preempt:0:9")
    given = options(layout, faults, inprocess_restart=restart, train=train)
    job = pretrain(given, nproc=size + 1, standby_interval="off")
    assert job.wait_end(DEADLINE_S) == 128 + signal.SIGTERM
    assert resumed_from(job) == [0, 1, 4, 7]
    assert resume_results(job) == ["unverified", "verified", "unverified"], "only the kill repeats a loss"
    assert tracked_step(job) == 9
    second, third = ({each["pid"] for each in reports(job, "begin") if each["step"] == step} for step in (1, 4))
    assert second == {each["pid"] for each in reports(job, "begin") if each["step"] == 0}
    assert len(third - second) == 1, "only the killed process is replaced"
    assert {each["nvls"] for each in reports(job, "begin")} == {"0"}
    assert any("soft_timeout=8" in line["text"] for line in job.log())
    assert "no effect in perdure: inprocess_restart.monitor_thread_interval\n" in job.output()
    assert_shown(job, "in-process restart", "preemption")
    assert list((job.home / "logs").iterdir())

    job = pretrain(given, nproc=size + 1)
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job)[-1] == 9
    assert weights(job) == undisturbed(layout, train=SHORT)


@pytest.mark.timed
@layouts("pp")
def test_sections_find_a_hang_and_async_checkpoints_survive_a_kill_in_a_save(pretrain, undisturbed, layout):
    given = options(
        layout,
        ("kill_in_save:0:4", "hang:1:8", "preempt:1:9"),
        ft={"enable_ft_package": True},
        checkpoint={**BRIDGES, "async_save": True, "save_interval": 2, "most_recent_k": 1},
        train={**SHORT, "exit_signal_handler": True, "exit_signal": int(signal.SIGUSR1)},
    )
    job = pretrain(given, nproc=size_of(layout), rank_section_timeouts="step=8")
    assert job.wait_end(DEADLINE_S) == 75
    assert resumed_from(job)[:2] == [0, 2]
    assert resume_results(job)[0] == "verified"
    assert processes(job) == 3 * size_of(layout), "each round has new processes"
    assert any("in section 'step'" in line["text"] for line in job.log())
    assert "Scheduling async checkpoint save" in job.output()
    assert "successfully saved checkpoint from iteration       9 " in job.output()
    assert tracked_step(job) == 9

    job = pretrain(given, nproc=size_of(layout))
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job)[-1] == 9
    assert weights(job) == undisturbed(layout, train=SHORT)
    assert [each.name for each in (job.home / "checkpoints").glob("iter_*")] == ["iter_0000010"]


@pytest.mark.release
@layouts("dp")
def test_synchronous_checkpoints_survive_a_kill_in_a_save(pretrain, undisturbed, layout):
    checkpoint = {**BRIDGES, "save_interval": 2, "most_recent_k": 1}
    given = options(layout, ("raise:1:3", "kill_in_save:0:6"), checkpoint=checkpoint, train=SHORT)
    job = pretrain(given, nproc=size_of(layout))
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) == [0, 2, 4]
    assert_divided(restarts_in(job)[-1])
    assert weights(job) == undisturbed(layout, train=SHORT)


@pytest.mark.release
@pytest.mark.parametrize(("algorithm", "is_async"), [("fully_parallel", True), ("atomic", False)])
def test_local_checkpoints_are_replicated_and_survive_a_kill_in_a_save(pretrain, undisturbed, algorithm, is_async):
    checkpoint = {
        "save_interval": 16, "async_save": is_async, "non_persistent_ckpt_type": "local", "replication": True,
        "non_persistent_save_interval": 3, "non_persistent_local_ckpt_dir": "local",
        "non_persistent_local_ckpt_algo": algorithm, "replication_jump": 1, "replication_factor": 2,
    }  # fmt: skip
    faults = ("lose_disk:1:8", "kill_in_local_save:0:12", "raise_after_local_save:0:18")
    given = options("dp", faults, checkpoint=checkpoint | BRIDGES)
    job = pretrain(given, nproc=1, nodes=("n0", "n1"))
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) in ([0, 6, 9, 15], [0, 6, 9, 16]), "the async checkpoint of step 16 may be complete"
    assert weights(job) == undisturbed("dp")


@pytest.mark.release
def test_a_simulated_fault_happens_once_and_timeouts_are_learned(pretrain, undisturbed):
    ft = {
        "enable_ft_package": True, "calc_ft_timeouts": True, "simulate_fault": True, "simulated_fault_rank": 1,
        "simulated_fault_type": "rank_killed", "simulated_fault_base_delay": 1,
    }  # fmt: skip
    # Without periodic checkpoints, the round after the fault has enough steps to learn from.
    blocks = {"train": {"exit_interval": 19}, "validation": {"eval_iters": 2}, "checkpoint": {"save_interval": 20}}
    given = {**options("dp", ft=ft, **blocks), "step_s": 0.1}
    job = pretrain(given)
    assert job.wait_end(DEADLINE_S) == 0
    faults = [(line["rank"], line["kind"]) for line in job.log("fault") if line["level"] == "error"]
    # The kill comes at a time, and not at a step. It may leave rank 0 in a call that NCCL's abort does not end.
    assert faults in ([(1, "signal")], [(1, "signal"), (0, "barrier_late")])
    assert tracked_step(job) == 19
    assert any("step" in text for text in logged(job, "learned"))

    job = pretrain(given)
    assert job.wait_end(DEADLINE_S) == 0
    assert any("learned by earlier runs" in text for text in logged(job, "limits"))
    assert weights(job) == undisturbed("dp")


@pytest.mark.release
@pytest.mark.timed
def test_a_straggler_is_named_and_stops_the_job_with_a_checkpoint(pretrain):
    straggler = {
        "enabled": True, "report_time_interval": 4.0, "calc_relative_gpu_perf": True, "stop_if_detected": True,
        "calc_individual_gpu_perf": False, "num_gpu_perf_scores_to_print": 1, "gpu_relative_perf_threshold": 0.9,
        "gpu_individual_perf_threshold": 0.5, "enable_logging": True, "profiling_interval": 2, "logger_name": "mine",
    }  # fmt: skip
    train, rare = {"train_iters": 1000}, {"eval_interval": 1000}
    given = options("dp", nvrx_straggler=straggler, train=train, validation=rare, checkpoint={"save_interval": 1000})
    # The detection takes three steps. They must outlast the report's interval, or the job stops before any scores.
    job = pretrain({**given, "step_s": 1.0, "slow_rank": 1})
    assert job.wait_end(DEADLINE_S) == 98
    assert {line["rank"] for line in job.log("straggler")} == {1}
    assert tracked_step(job) == job.log("stop_step")[0]["step"]
    assert "WARNING:mine:STRAGGLER DETECTION WARNING" in job.output()
    assert "INFO:mine:gpu_relative_perf scores" in job.output()


def verdicts(job):
    return {(line["step"], line["rank"], line["verdict"]) for line in job.log("result")}


@pytest.mark.release
def test_a_transient_nan_is_rerun_and_changes_no_weight(pretrain, undisturbed):
    rerun = {"rerun_mode": "validate_results", "error_injection_rate": 14}
    job = pretrain(options("dp", ("nan:1:3",), rerun_state_machine=rerun, checkpoint={"save": None, "load": None}))
    assert job.wait_end(DEADLINE_S) == 0
    assert verdicts(job) == {(3, 1, "transient"), (14, 1, "transient")}
    assert resumed_from(job) == [0]
    assert weights(job) == undisturbed("dp")


@pytest.mark.release
def test_a_spike_is_rerun(pretrain):
    rerun = {"rerun_mode": "validate_results", "check_for_spiky_loss": True, "spiky_loss_factor": 5.0}
    train = {"train_iters": 103, "global_batch_size": 2}
    given = options("dp", ("spike:0:102",), rerun_state_machine=rerun, train=train, checkpoint={"save": None})
    job = pretrain(given, nproc=1)
    assert job.wait_end(DEADLINE_S) == 0
    assert verdicts(job) == {(102, 0, "transient")}


@pytest.mark.release
@pytest.mark.parametrize(("spares", "code"), [(0, 16), pytest.param(1, 17, marks=pytest.mark.gpus(3))])
def test_a_lasting_nan_ends_the_job_with_megatrons_exit_codes(pretrain, spares, code):
    given = options("dp", ("nan:1:6:always",), rerun_state_machine={"rerun_mode": "validate_results"})
    job = pretrain(given, nproc=1, nodes=("n0", "n1", "n2")[: 2 + spares], active_world_size=2)
    assert job.wait_end(DEADLINE_S) == code
    assert tracked_step(job) == 4


def test_the_launcher_wins_and_its_values_reach_bridge_through_the_module(pretrain, tmp_path):
    restart = {"enabled": True, "soft_timeout": 50.0, "heartbeat_timeout": 100.0}
    given = options("dp", ("nan:0:2", "raise:0:5"), inprocess_restart=restart)
    settings = {"save": tmp_path / "other", "save_interval": 3, "exit_interval": 4, "rerun_mode": "validate_results"}
    settings["soft_timeout"] = 70
    for last in (4, 8):
        job = pretrain(given | {"enable": False}, nproc=1, through=("-m", "perdure.megatron"), **settings)
        assert job.wait_end(DEADLINE_S) == 0
        assert (tmp_path / "other" / "latest_checkpointed_iteration.txt").read_text() == str(last)
    assert resumed_from(job) == [0, 4, 4]
    lines = [line["text"] for line in job.log() if "the script has" in line["text"] and " wins" in line["text"]]
    assert sorted(text.split()[3] for text in lines) == ["rerun_mode", "save", "save_interval", "soft_timeout"]
    assert not (job.home / "checkpoints").exists()
    assert "pass --heartbeat-timeout 100 to the launcher" in job.output(), "the script's field cannot take effect"


@pytest.mark.release
def test_an_unmodified_script_runs_through_the_module_with_process_restarts(pretrain, undisturbed):
    blocks = {"ft": {"enable_ft_package": True}, "inprocess_restart": {"enabled": False}}
    given = options("dp", ("raise:1:6",), train=SHORT, **blocks)
    job = pretrain({**given, "enable": False}, through=("-m", "perdure.megatron"))
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) == [0, 5]
    assert processes(job) == 4
    assert weights(job) == undisturbed("dp", train=SHORT)


@pytest.mark.release
def test_the_framework_option_attaches_to_an_unedited_script(pretrain, undisturbed, tmp_path):
    """The launcher would ignore the option if it saw the imports of tiny_bridge.py."""
    script = tmp_path / "unedited.py"
    script.write_text("import os, runpy\nrunpy.run_path(os.environ['RECIPE'], run_name='__main__')")
    given = options("dp", ("raise:1:6",)) | {"enable": False}
    recipe = str(Path(__file__).with_name("tiny_bridge.py"))
    job = pretrain(given, script=script, env={"RECIPE": recipe}, framework="megatron")
    assert job.wait_end(DEADLINE_S) == 0
    assert not job.log("program"), "the script does not run as an unmodified one"
    assert resumed_from(job) == [0, 5]
    assert weights(job) == undisturbed("dp")


@pytest.mark.release
def test_bridges_caches_are_reset_in_a_resilient_function_without_the_adapter(pretrain, undisturbed):
    given = options("dp", ("raise:1:3", "raise:0:5", "kill:0:7"), train=SHORT, checkpoint={"save_interval": 2})
    job = pretrain({**given, "enable": False, "decorated": True})
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) == [0, 2, 4, 6]
    assert weights(job) == undisturbed("dp", train=SHORT)


@pytest.mark.not_exact
def test_a_callbacks_hidden_state_makes_a_pipelines_resume_not_exact(pretrain):
    # The hang holds the third round until the retry interrupts it. Otherwise Bridge could save step 8 first.
    faults = ("raise:1:5", "drift:1:6:always", "drift:1:7:always", "raise:1:8", "hang:1:8")
    model = {**LAYOUTS["pp"], "deallocate_pipeline_outputs": True}
    checkpoint = {**BRIDGES, "save_interval": 3, "async_save": False}
    given = options(
        faults=faults, model=model, train={"train_iters": 8}, checkpoint=checkpoint, inprocess_restart={"enabled": True}
    )
    job = pretrain(given)
    assert job.wait_end(DEADLINE_S) == 0
    assert resumed_from(job) == [0, 3, 6, 6]
    assert resume_results(job) == ["verified", "retried", "not_exact"]
    assert "not exact" in logged(job, "ended")[-1]


@pytest.mark.not_exact
@pytest.mark.parametrize(
    ("setting", "code", "steps"), [("auto", 97, [3]), pytest.param("allow", 0, [3, 6], marks=pytest.mark.release)]
)
def test_an_edit_that_one_stage_reads_costs_none_of_bridges_checkpoints(pretrain, tmp_path, setting, code, steps):
    """Bridge saves each step and keeps one. Rank 0, which commits and deletes, has no loss."""
    (tmp_path / "home").mkdir()
    (tmp_path / "home" / "scale.txt").write_text("1")
    (tmp_path / "home" / "edited.txt").write_text("100")
    checkpoint = {**BRIDGES, "save_interval": 1, "most_recent_k": 1, "async_save": False}
    given = options("pp", ["edit:1:4", "kill_in_save:0:4"], train={"train_iters": 6}, checkpoint=checkpoint)
    job = pretrain(given, inexact_data=setting)
    assert job.wait_end(DEADLINE_S) == code, job.output()[-6000:]
    # Rank 0 may create the directory of step 4 before the refusal ends it. It cannot finish that save alone.
    finished = job.home.glob("checkpoints/iter_???????/.metadata")
    assert sorted(int(path.parent.name[5:]) for path in finished) == steps
    assert tracked_step(job) == steps[-1]
    assert "scale.txt" in logged(job, "resume_check")[-1]
