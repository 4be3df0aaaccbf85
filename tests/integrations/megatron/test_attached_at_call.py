"""Jobs whose script reaches `pretrain()` through a wrapper, so that the launcher takes them for unmodified ones."""

import shlex
import signal
from types import SimpleNamespace

import pytest

from ...faults.harness import KNOBS
from .conftest import HERE, BridgePopen, environment, program
from .fp8_jobs import fp8_options, states
from .jobs import DEADLINE_S, SHORT, logged, options, processes, resumed_from, tracked_step

pytestmark = [pytest.mark.fault, pytest.mark.xdist_group("bridge")]

WRAPPER = """
import os, runpy, sys
with open({starts!r}, "a") as file:
    print(os.environ["RANK"], file=file)
sys.path.insert(0, os.path.dirname({script!r}))
runpy.run_path({script!r}, run_name="__main__")
"""
EXEC = """
import os, sys
os.execv(sys.executable, [sys.executable, {script!r}, *sys.argv[1:]])
"""
NVRX_CLIENT = """
import sys, unittest.mock
sys.modules["httpx"] = unittest.mock.MagicMock()  # only NVRx's server needs it
from nvidia_resiliency_ext.fault_tolerance import RankMonitorClient
RankMonitorClient().init_workload_monitoring()
"""


def wrapped(folder, script):
    """Return a script that runs `script`, and appends its RANK to the file `starts`."""
    wrapper = folder / "wrapper.py"
    wrapper.write_text(WRAPPER.format(script=str(HERE / script), starts=str(folder / "starts")))
    return wrapper


@pytest.mark.gpus(3)
def test_bridge_is_protected_from_its_first_round_on(pretrain, plain, tmp_path):
    given = fp8_options("bf16", train=SHORT)
    expected = states(plain(given, script="unedited_job.py"))
    given["faults"] = ["hold:0:2", "kill:1:5", "hold:0:7"]
    settings = {"active_world_size": 2, "granularity": "rank", "num_in_job_restarts": 1}
    job = pretrain(given, script=wrapped(tmp_path, "unedited_job.py"), nproc=3, **settings)

    job.wait_for((job.home / "hold:0:2").exists, "the second step", DEADLINE_S)
    assert sorted((tmp_path / "starts").read_text().split()) == ["0", "1", "4"], "each rank once, and a hot spare"
    (job.home / "release:2").touch()
    job.wait_for((job.home / "hold:0:7").exists, "the step of the time limit", DEADLINE_S)
    job.agents["n0"].send_signal(signal.SIGUSR1)
    job.wait_for(lambda: "all ranks stop after" in job.output(), "the stop", DEADLINE_S)
    (job.home / "release:7").touch()
    assert job.wait_end(DEADLINE_S) == 75, job.output()[-6000:]

    trained = states(job)
    assert tracked_step(job) == max(step for _, step in trained)
    assert resumed_from(job)[1] > 0, "the script itself saves only its last step"
    assert trained == {key: expected[key] for key in trained}


def test_megatron_lm_restarts_in_process(pretrain, tmp_path):
    arguments = "--train-iters 6 --inprocess-restart"
    given = {"arguments": arguments, "enable": False, "faults": ["raise:1:4"]}
    job = pretrain(given, script=wrapped(tmp_path, "tiny_megatron_lm.py"), observe_script=False)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert "has called Megatron's pretrain()" in logged(job, "program")[0]
    assert (len(resumed_from(job)), processes(job)) == (2, 2)


def test_the_adapter_follows_exec_in_the_first_processes_and_in_later_ones(pretrain, tmp_path):
    script = tmp_path / "launcher.py"
    script.write_text(EXEC.format(script=str(wrapped(tmp_path, "tiny_megatron_lm.py"))))
    arguments = "--train-iters 6 --save checkpoints --save-interval 4"
    given = {"arguments": arguments, "enable": False, "faults": ["kill:1:5"]}
    job = pretrain(given, script=script, standby_interval="off")
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert "has called Megatron's pretrain()" in logged(job, "program")[0]
    assert resumed_from(job) == [0, 4]
    assert job.log("restored"), "the new processes load through perdure"


@pytest.mark.release
def test_a_shell_script_goes_on_after_its_training(launch, gpus, temporary, tmp_path):
    """Its second training must not get the options of the first, and its other commands have no `exit_timeout`."""
    lines = []
    for steps in (2, 3):
        given = options(train={"train_iters": steps}) | {"enable": False}
        words = program(wrapped(tmp_path, "tiny_bridge.py"), given, tmp_path / f"home{steps}")
        lines.append(shlex.join([BridgePopen.python, *words]))
    command = ["sh", "-ec", "; sleep 35; ".join(lines)]
    settings = dict.fromkeys(KNOBS) | {"exit_timeout": 30}
    job = launch("", command=command, env=environment(gpus, temporary), nproc=1, popen=BridgePopen, **settings)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert [tracked_step(SimpleNamespace(home=tmp_path / f"home{steps}")) for steps in (2, 3)] == [2, 3]
    assert "an earlier program of the job's command has called pretrain()" in job.output()


def test_a_stop_ends_a_shell_script_and_its_next_training_gets_its_own_options(launch, gpus, temporary, tmp_path):
    """The script has no `set -e`. Both trainings have the same command line, and the last job skips the first."""
    wrapper = wrapped(tmp_path, "tiny_bridge.py")
    wrapper.write_text(f"import os, sys\nsys.argv.append(os.environ['GIVEN'])\n{wrapper.read_text()}")

    def training(name, steps, *faults):
        given = options(faults=faults, train={"train_iters": steps}) | {"enable": False}
        _, argument = program(wrapper, given, tmp_path / name)
        return f"GIVEN={shlex.quote(argument)} {BridgePopen.python} {wrapper}"

    done = tmp_path / "done"
    first = training("first", 5, "hold:0:2")
    script = tmp_path / "job.sh"
    script.write_text(
        f"if [ ! -e {done} ]; then {first}; touch {done}; sleep {DEADLINE_S}; fi; {training('second', 7)}"
    )

    def run():
        env = environment(gpus, temporary) | {"PERDURE_JOB": "stages"}
        settings = dict.fromkeys(KNOBS) | {"run_dir": tmp_path / "run", "nproc": 1, "preempt_time": 15}
        return launch("", command=["sh", str(script)], env=env, popen=BridgePopen, **settings)

    job = run()
    job.wait_for((tmp_path / "first/hold:0:2").exists, "the second step", DEADLINE_S)
    job.signal_agent(signal.SIGUSR1)
    job.wait_log("stop_step")
    (tmp_path / "first/release:2").touch()
    assert (job.wait_end(DEADLINE_S), done.exists()) == (75, False), job.output()[-6000:]
    job = run()
    job.wait_for(done.exists, "the end of the first training", DEADLINE_S)
    job.signal_agent(signal.SIGUSR1)
    assert job.wait_end(DEADLINE_S) == 75, job.output()[-6000:]
    job = run()
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    assert [tracked_step(SimpleNamespace(home=tmp_path / name)) for name in ("first", "second")] == [5, 7]


def test_nvrxs_own_client_ends_the_job_with_the_line_to_change(pretrain, tmp_path):
    script = tmp_path / "client.py"
    script.write_text(NVRX_CLIENT)
    job = pretrain({}, script=script)
    assert job.wait_end(DEADLINE_S) == 78, job.output()
    assert "`from perdure.integrations.nvrx.fault_tolerance import RankMonitorClient`" in job.reason()
    assert not job.log("recovered")
