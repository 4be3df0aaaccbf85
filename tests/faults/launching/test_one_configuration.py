"""Settings given only to the controller take effect on all agents and ranks."""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from perdure.protocol.config.knobs import KnobKind
from perdure.protocol.exit_codes import ExitCode
from perdure.protocol.settings import KNOBS, Settings

from ...mentions import Mentions
from ..harness import KITS, Job

SET: dict[str, Any] = {
    "granularity": "rank",
    "active_world_size": 2,
    "min_world_size": 2,
    "world_size_multiple_of": 2,
    "world_size_divisor_of": 12,
    "inexact_data": "resize",
    "max_iterations": 7,
    "max_rank_faults": 5,
    "num_in_job_restarts": 9,
    "num_job_retries_on_failure": 3,
    "soft_timeout": 31.0,
    "hard_timeout": 41.0,
    "rank_section_timeouts": "setup=600,step=58,checkpointing=420,eval=59",
    "standby_interval": 1000,
    "rank_out_of_section_timeout": 61.0,
    "section_warmup_timeout": 62.0,
    "initial_rank_heartbeat_timeout": 63.0,
    "rank_heartbeat_timeout": 64.0,
    "calc_ft_timeouts": True,
    "safety_factor": 4,
    "ft_state_dir": "learned",
    "output_timeout": 65.0,
    "observe_script": False,
    "heartbeat_interval": 0.5,
    "heartbeat_timeout": 8.0,
    "barrier_timeout": 51.0,
    "completion_timeout": 52.0,
    "forming_timeout": 53.0,
    "elastic_wait": 29.0,
    "grow_wait": 11.0,
    "replacement_timeout": 28.0,
    "on_sigterm": "stop",
    "startup_timeout": 54.0,
    "controller_timeout": 55.0,
    "takeover_timeout": 54.0,
    "preempt_time": 58.0,
    "exit_signal_handler": True,
    "exit_signal": "SIGUSR1",
    "exit_signal_handler_for_dataloader": False,
    "exit_duration_in_mins": 600,
    "exit_interval": 1_000_000,
    "exit_timeout": 1.5,
    "rescue": "on",
    "require_stored": False,
    "straggler_detection": True,
    "calc_relative_gpu_perf": True,
    "calc_individual_gpu_perf": True,
    "gpu_relative_perf_threshold": "0.6",
    "gpu_individual_perf_threshold": "0.5",
    "on_straggler": "stop",
    "preventive_moves": "off",
    "straggler_report_time_interval": 299.0,
    "num_gpu_perf_scores_to_print": 4,
    "rerun_mode": "report_determinism_stats",
    "replay_every": 7,
    "skip_bad_batches": 0,
    "check_for_nan_in_loss": False,
    "check_for_spiky_loss": True,
    "spiky_loss_factor": 20,
    "replica_check_interval": 99,
    "termination_grace_time": 2.0,
    "last_call_wait": 0.5,
    "respawn": False,
    "preload": None,
    "observe_only": True,
    "copy_compiled_code": False,
    "keep_code": False,
    "empty_cuda_cache": False,
    "simulate_fault": True,
    "simulated_fault_type": "rank_killed",
    "simulated_fault_rank": 0,
    "simulated_fault_base_delay": 10_000.0,
    "monitor_process_logdir": "logs",
    "save": "save",
    "save_interval": 6,
    "most_recent_k": 2,
    "save_retain_interval": 600,
    "ckpt_step": None,
    "rollback_id": None,
    "trainer_save_dir": "own",
    "lazy_save": True,
    "async_save": True,
    "on_busy": "wait",
    "save_timeout": 57.0,
    "save_timeout_mode": "stall",
    "non_persistent_local_ckpt_dir": "local",
    "non_persistent_save_interval": 3,
    "non_persistent_local_ckpt_algo": "atomic",
    "replication": 1,
    "on_partial_checkpoint": "start_over",
    "restart_mode": "auto",
    "recovery_timeout": 33.0,
    "gpu_health_check": False,
    "node_health_command": "true",
    "segment_size": 1,
    "megatron_untested": True,
    "warm_up_stages": True,
    "network_interface": "lo",
    "metrics_port": 0,
    "metrics_host": "127.0.0.2",
    "notify_webhook": "env:HOOK",
    "notify_command": "cat >notified",
    "notify_on": "failed",
    "notify_interval": 59.0,
}
"""Every setting with a non-default value, except LEFT_AT_DEFAULT: this job cannot change them, or other settings
depend on them.
"""

LEFT_AT_DEFAULT = {
    "ckpt_step",
    "rollback_id",
    "restart_mode",
    "async_save",
    "exit_signal_handler",
    "straggler_detection",
    "calc_relative_gpu_perf",
    "calc_individual_gpu_perf",
}

TRAINER = """
import atexit, json
import torch  # the round serves its store only where torch is there before
import msgspec
@perdure.resilient
def train(round):
    settings = round._checkpoints._enter.settings
    emit("has", round, settings=json.loads(msgspec.json.encode(settings)))
    print("a line for the logs", file=sys.stderr, flush=True)
    state, step = {"step": 0}, 0
    while step < 12 or not has_flag("release"):
        step += 1
        round.ping(step)
        if step <= 12:
            state["step"] = step
            if round.checkpointer.due(step):
                saving = round.checkpointer.save(step, state)
                assert saving.wait(30), saving.failures
        else:
            time.sleep(0.01)
    if round.rank == 0:
        atexit.register(wait_flag, "overdue")
train()
"""


def test_the_table_has_a_non_default_value_for_every_setting() -> None:
    """A new setting must be added to SET, so that the next test covers it."""
    assert set(SET) == set(KNOBS)
    defaults = Settings()
    assert {name for name, value in SET.items() if value == getattr(defaults, name)} == LEFT_AT_DEFAULT


def test_every_setting_reaches_agents_and_ranks(launch: Callable[..., Job], tmp_path: Path) -> None:
    """A rank receives the same settings object that its agent uses. The test also checks some of the effects."""
    folders = {name: str(tmp_path / str(SET[name])) for name, knob in KNOBS.items() if knob.kind is KnobKind.DIRECTORY}
    wanted = {**SET, **folders}
    given = {**wanted, "preload": "off", "restart_mode": None, "env": {"HOOK": "http://127.0.0.1/never-used"}}
    job = launch(TRAINER, nproc=1, nodes=("n0", "n1"), agent_options=["--soft-timeout", "17"], **given)
    for rank in (0, 1):
        received = job.wait_event("has", 60, rank=rank).more["settings"]
        assert received == {**wanted, "given_sections": "checkpointing=420,eval=59,setup=600,step=58"}
    # An agent that used its own 30 s heartbeat interval would be declared lost during this wait.
    entered = time.monotonic()
    job.wait_for(lambda: time.monotonic() > entered + SET["heartbeat_timeout"] + 1, "a heartbeat_timeout to pass")
    job.set_flag("release")
    job.wait_for(lambda: any(line["slot"] == "n0/0" for line in job.log("observed")), "exit_timeout to pass")
    job.set_flag("overdue")
    assert job.wait_end() == 0
    first, *_, line = (line["text"] for line in job.log("settings"))
    assert first.startswith("settings that differ from the defaults")
    assert line[8:] == " was given soft_timeout = 17 s (--soft-timeout); using the controller's 31 s (--soft-timeout)"
    assert job.log("node_lost") == []
    overdue = {line["text"].partition(" (exit_timeout)")[0] for line in job.log("observed") if line["slot"] == "n0/0"}
    assert overdue == {"no exit within 1.5 s"}
    assert {path.name for path in Path(folders["save"]).glob("iter_*")} == {"iter_0000006", "iter_0000012"}
    for node in ("n0", "n1"):
        kept = sorted(
            path.name.split(".")[0] for path in (Path(folders["non_persistent_local_ckpt_dir"]) / node).glob("iter*")
        )
        assert kept[1:] == ["iter_0000012"], "two are kept; which older one depends on replication progress"
    assert sorted(path.name for path in Path(folders["monitor_process_logdir"]).iterdir()) == [
        "n0-0.1.stderr",
        "n1-0.1.stderr",
    ]
    assert (
        job.log("ended")[-1]["text"]
        .partition("; goodput ")[0]
        .endswith("2 of 2 checkpoints committed, 4 of 4 checkpoints complete on the local tier")
    )


def test_a_standalone_controller_overrides_the_settings_of_a_single_agent(
    launch: Callable[..., Job],
) -> None:
    """Under Slurm, even a job with one task has a standalone controller."""
    job = launch(
        nproc=2,
        env={"SLURM_JOB_ID": "1", "SLURM_STEP_ID": "0"},
        agent_options=["--active-world-size", "8"],
        active_world_size=1,
    )
    job.start_controller()
    assert len(job.wait_round(0)) == 1
    assert job.finish() == 0
    assert (
        "was given active_world_size = 8 (--active-world-size); using the controller's 1"
        in job.log("settings")[-1]["text"]
    )


FAILS = """
import csv
emit("started", generation=int(os.environ["PERDURE_GENERATION"]), early=EARLY)
@perdure.resilient
def train(round):
    # No ping: a step that is seen in one round and missed in another would count as progress.
    emit("entered", round)
    if round.rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    wait_flag("release")
train()
"""


def test_preload_and_restart_budget_come_from_the_controller(launch: Callable[..., Job], tmp_path: Path) -> None:
    """These settings need a separate job, because the previous test never respawns a process."""
    (tmp_path / "early_bird.py").write_text("")
    job = launch(
        FAILS.replace("EARLY", '"early_bird" in sys.modules'),
        nproc=1,
        nodes=("n0", "n1"),
        env={"PYTHONPATH": os.pathsep.join([str(KITS), str(tmp_path)])},
        agent_options=["--preload", "csv"],
        preload="early_bird",
        num_in_job_restarts=1,
    )
    assert job.wait_end(90) == ExitCode.NO_PROGRESS
    assert "(num_in_job_restarts=1)" in job.reason()
    job.assert_rounds(2)
    started = {
        each.more["generation"]: each.more["early"] for each in job.events("started", slot=job.rounds()[0][1].slot)
    }
    # A third process may start while the job ends.
    assert (started[1], started[2]) == (False, True)


ONLY_RANK_0 = """
import torch
@perdure.resilient
def train(round):
    step = round.checkpointer.restore({"step": 0}) or 0
    while not has_flag("release"):
        step += 1
        round.ping(step)
        time.sleep(0.01)
        if step % 20 == 0 and round.rank == 0:
            round.checkpointer.save(step, {"step": step})
train()
"""


def test_a_checkpoint_saved_only_by_rank_0_is_logged_and_removed(launch: Callable[..., Job], tmp_path: Path) -> None:
    save = tmp_path / "save"
    job = launch(ONLY_RANK_0, nproc=2, save=str(save), heartbeat_interval=0.5)
    said = job.wait_log("save_passed", "went past this step without saving", 90)
    assert said["text"] == Mentions("rank 1", "without saving")
    assert said["level"] == "warning"
    assert job.finish(60) == 99
    (ended,) = job.log("ended")
    assert ended["level"] == "error"
    assert "; 0 of " in ended["text"]
    assert [path.name for path in save.iterdir()] == [".perdure-training.json"]


def test_an_uncreatable_directory_ends_the_job_before_any_rank_runs(launch: Callable[..., Job], tmp_path: Path) -> None:
    """A single-node job ends before any process starts, a multi-node job before any rank enters the function."""
    (tmp_path / "file").write_text("")
    alone = launch('emit("started")\nrun()', nproc=1, save=str(tmp_path / "file" / "x"))
    assert alone.wait_end() == ExitCode.USAGE
    assert alone.events("started") == []
    assert "rule: the directory must be writable: cannot make" in (alone.folder / "n0.output").read_text()
    several = launch("run()", nproc=1, nodes=("n0", "n1"), save=str(tmp_path / "file" / "x"))
    assert several.wait_end() == ExitCode.USAGE
    assert several.events("entered") == []
    assert "Not a directory; choose another directory, or remove the setting" in several.log("ending")[0]["text"]
