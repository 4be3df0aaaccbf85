"""Real jobs whose settings files are edited. tests/cli/launch/test_settings_edits.py has the variants."""

import os
import signal

import pytest

from ...mentions import Mentions, unwrapped
from ..harness import SCRIPT, Job
from ..operator_commands import HEAD, STEPS, ask, perdure, steps_in

pytestmark = pytest.mark.fault

WAITS = """
emit("started")
wait_flag("release")
"""


def write(tmp_path, text, name="perdure.toml"):
    (tmp_path / "job0").mkdir(exist_ok=True)
    (tmp_path / "job0" / name).write_text(text)


def warnings(job: Job):
    return [line["text"] for line in job.log("settings") if line["level"] == "warning"]


def test_only_a_reload_takes_an_edit_and_a_requeue_continues_its_own_training(launch, tmp_path):
    def resumed(count):
        return job.wait_for(lambda: job.events("resumed")[count:], "the next start")[0]

    first = 'save = "first"\nsave_interval = 2\nasync_save = false\n'
    write(tmp_path, first + "most_recent_k = 400\n")
    job = launch(HEAD + STEPS, nproc=1)
    save = job.folder / "first"
    job.wait_for(lambda: len(steps_in(save)) > 2, "three checkpoints")
    write(tmp_path, first + "most_recent_k = 1\n")
    os.kill(job.controller_pid(), signal.SIGKILL)
    job.wait_log("controller_back")
    ask(job, "checkpoint")
    assert warnings(job) == [Mentions("most_recent_k = 1", "400", "perdure set")]
    output = unwrapped(ask(job, "reload", "--", "--lr", "2"))
    assert output == Mentions("ignoring", "most_recent_k = 1", "appended", "--lr 2")
    assert unwrapped(ask(job, "reload")) == Mentions("ignoring", "most_recent_k = 1", "deletes checkpoints")
    assert steps_in(save)[0] == 2
    assert {path.name for path in job.run_dir.iterdir() if path.is_file() and not path.stat().st_mode & 0o077} >= {
        "journal",
        "retries.json",
    }

    for count in (450, 500):  # the value of an earlier reload is not one of `perdure set`
        write(tmp_path, first + f"most_recent_k = {count}\nskip_bad_batches = 1\n")
        output = unwrapped(ask(job, "reload"))
        assert output == Mentions("ignoring", "skip_bad_batches", "taking", f"most_recent_k = {count}")

    write(tmp_path, 'save = "second"\nsave_interval = 2\nmost_recent_k = 1\n')
    for requeue in (lambda: job.signal_agent(signal.SIGUSR1), lambda: perdure(job, "stop", "--requeue", job.run_dir)):
        requeue()
        assert job.wait_end() == 75
        reached = steps_in(save)[-1]
        starts = len(job.events("resumed"))
        job.start()
        assert resumed(starts).more["step"] == reached
        assert warnings(job)[0] == Mentions("second", "first", "most_recent_k = 1 (was 500)", "another experiment")
    assert steps_in(save)[0] == 2
    assert not (job.folder / "second").exists()

    write(tmp_path, first)
    assert perdure(job, "stop", job.run_dir)[0] == 0
    job.wait_end()
    job.start()
    resumed(starts + 1)
    assert not [line for line in job.log("settings") if "most_recent_k" in line["text"]], "a launch reads the file"
    assert job.finish() == 0


def test_every_node_is_requeued_without_its_files_but_another_command_gets_no_old_settings(launch, tmp_path):
    def requeue():
        job.wait_running()
        job.controller.send_signal(signal.SIGUSR1)
        assert job.wait_end() == 75

    write(tmp_path, 'monitor_process_logdir = "$NODE_DISK/logs"\n')
    write(tmp_path, "fault_tolerance: {safety_factor: 7}", "ft.yaml")
    env = {"NODE_DISK": str(tmp_path / "one")}
    options = {"nproc": 1, "nodes": ("n0", "n1"), "agent_options": ["--ft-cfg-path=ft.yaml", "--calc-ft-timeouts"]}
    job = launch(WAITS, head=SCRIPT, env=env, command=("train.py",), **options)
    job.wait_for(lambda: job.events("started")[1:], "both ranks")
    requeue()
    write(tmp_path, "this is no TOML")
    (job.folder / "ft.yaml").unlink()
    job.env["NODE_DISK"] = str(tmp_path / "two")
    job.start()
    job.wait_for(lambda: job.events("started")[3:], "both ranks")
    assert (tmp_path / "two/logs").is_dir()
    assert warnings(job)[0] == Mentions("keeps its settings", "perdure.toml")
    requeue()

    write(tmp_path, "exit_timeout = 77\n")
    write(tmp_path, "", "ft.yaml")
    job._program.append("--another")
    job.start()
    assert job.wait_end() == 78
    assert job.reason() == Mentions("another command", "launch the job again")
