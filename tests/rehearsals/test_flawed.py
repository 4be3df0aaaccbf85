"""A rehearsal finds the flaws of a script, and leaves the user's checkpoints alone."""

import signal
import socket
from pathlib import Path

import pytest

from ..warm import DEADLINE_S

pytestmark = pytest.mark.fault

FLAWED = Path(__file__).with_name("flawed")


@pytest.mark.smoke
def test_a_tensor_outside_the_state_differs(rehearse, work):
    (work / "main.py").write_text("from hidden_average import train\ntrain()")
    report = rehearse("differs", "-m", "main", steps=8, env={"PYTHONPATH": str(FLAWED)})
    assert report["difference"]["objects"] == ["average"]
    assert report["difference"]["step"] == report["cause"]["next_step"]
    assert "Add `average=average` to the arguments of round.steps." in report["fix"]
    assert str(FLAWED / "hidden_average.py") in {each["file"] for each in report["faults"]}


@pytest.mark.release
def test_hidden_state_that_acts_after_the_repeated_steps_differs(rehearse):
    report = rehearse("differs", FLAWED / "late_counter.py", steps=8)
    assert report["difference"]["step"] == 8


@pytest.mark.release
def test_a_nondeterministic_script_is_compared_in_part(rehearse):
    report = rehearse("nondeterministic", FLAWED / "nondeterministic.py", steps=8)
    assert "model" in report["varying"]
    assert {"batch", "random.torch"} <= set(report["compared"])


def test_leaks_and_costs_are_reported_and_no_real_directory_is_used(rehearse, work):
    (work / "perdure.toml").write_text(
        'save = "file"\nckpt_step = 5\nnotify_command = "touch sent"\nnotify_interval = 1'
    )
    env = {"PERDURE_SAVE": "variable", "PERDURE_RUN_DIR": "run"}
    report = rehearse("exact", FLAWED / "leaking.py", options=["--save=option"], env=env)
    assert len(report["unreached_lines"]) == 1
    assert report["not_restored"] == ["flag.resumed"]
    assert report["leaks"]["model"] >= 2
    assert report["seconds"].keys() == {"step", "save", "exception", "kill", "stop"}
    assert [each.name for each in work.iterdir()] == ["perdure.toml"]


def test_a_script_with_its_own_checkpoints_is_ended_before_it_saves(rehearse, work):
    script = "import perdure\nperdure.resilient(lambda round: (round.ping(1), open('saved', 'w')))()"
    (work / "train.py").write_text(script)
    assert "restore" in rehearse("inconclusive", "train.py", options=["--no-plain"])["summary"]
    assert not (work / "saved").exists()


def test_ctrl_c_ends_all_processes(start_rehearsal):
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(DEADLINE_S)
        script = f"import socket; socket.create_connection({server.getsockname()}).recv(1)"
        with start_rehearsal("-c", script, options=["--no-plain"]) as process, server.accept()[0]:
            process.send_signal(signal.SIGINT)
            output, progress = process.communicate(timeout=DEADLINE_S)
    assert (process.returncode, output, progress.splitlines()[-1]) == (130, "", "perdure rehearse: interrupted")
