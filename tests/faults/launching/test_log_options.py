"""torchrun's options in situations that torchrun does not have."""

import os
import signal
import sys
from collections.abc import Callable

from ..harness import SCRIPT, Job, command_line


def test_a_resilient_process_moves_on_to_the_next_attempts_files(launch: Callable[..., Job]) -> None:
    source = """
        @perdure.resilient
        def train(round):
            print(os.environ["ROLE_NAME"], round.index, os.getpid(), os.environ["TORCHELASTIC_ERROR_FILE"], flush=True)
            wait_flag(f"seen{round.index}")
            if round.index == 0:
                raise ValueError("once")

        train()
        """
    job = launch(source, nproc=1, agent_options=[*command_line({}), "--log-dir=logs", "-r1", "--role=trainer"])
    pids = set()
    for attempt in (0, 1):
        pattern = f"logs/*/attempt_{attempt}/0/stdout.log"
        # An unbuffered `print` writes each of its arguments separately.
        job.wait_for(lambda pattern=pattern: any("\n" in p.read_text() for p in job.folder.glob(pattern)), pattern)
        (path,) = job.folder.glob(pattern)
        role, index, pid, error_file = path.read_text().split()
        assert (role, index, error_file) == ("trainer", str(attempt), str(path.with_name("error.json")))
        pids.add(pid)
        job.set_flag(f"seen{attempt}")
    assert (job.finish(), len(pids)) == (0, 1)


def test_silence_names_the_rank_whose_script_is_stopped_below_a_shell(launch: Callable[..., Job]) -> None:
    source = """
        emit("entered")
        while not has_flag("release"):
            if RESTART or not has_flag("quiet"):
                print("going on", flush=True)
            time.sleep(0.05)
        """
    options = [*command_line({"output_timeout": 7, "heartbeat_interval": 0.2}), "--ft-no-restart-exit-code=64"]
    command = ("bash", "-c", f"{sys.executable} train.py; exit $?")
    job = launch(source, head=SCRIPT, nproc=2, command=command, agent_options=[*options, "--max-restarts=1"])
    os.kill(job.wait_round(0)[1].pid, signal.SIGSTOP)
    job.set_flag("quiet")
    assert job.wait_log("hang")["rank"] == 1
    job.kill(job.wait_round(1)[0])
    assert job.wait_end() == 64
