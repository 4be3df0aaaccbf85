"""Jobs that start perdure through a command. A shell script stands in for Apptainer, and stays the parent like it."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from perdure.protocol.exit_codes import ExitCode

from ..mentions import Mentions
from .harness import TRAINER, WITHIN_S, slurm, until
from .readme import GRACE_PARTITION, preempted

BIN = Path(sys.executable).parent
ENTER = f"""\
#!/bin/bash
if [ "$1" = --cleanenv ]; then shift; clean=-i; fi
env $clean APPTAINER_CONTAINER=/nemo.sif PATH={BIN} "$@" &
child=$!
trap 'kill -USR1 $child' USR1
trap 'kill -TERM $child' TERM
while kill -0 $child 2>/dev/null; do wait $child; done
wait $child
"""


@pytest.fixture
def enter(tmp_path):
    path = tmp_path / "enter"
    path.write_text(ENTER)
    path.chmod(0o755)
    return path


def test_a_job_stops_and_is_requeued_through_a_prefix_on_a_host_without_perdure(submit, enter, tmp_path):
    command = [BIN / "perdure", "slurm", f"--prefix={enter}", "--network-interface=lo", "--", "python", TRAINER]
    script = tmp_path / "job.sbatch"
    script.write_bytes(subprocess.check_output(command, timeout=WITHIN_S))
    host = ":".join(each for each in os.environ["PATH"].split(":") if not shutil.which("perdure", path=each))
    options = f"--export=ALL,PATH={host}", f"--partition={GRACE_PARTITION}", "--no-requeue"
    job = submit(script=script, options=options, ranks=1)
    job.wait_round(0, size=1)

    advice = f"scontrol update JobId={job.id} Requeue=1"
    until(lambda: advice in job.output.read_text(), job.describe)
    slurm(*advice.split())

    slurm("scancel", "--batch", "--signal=USR1", job.id)  # the signal before the time limit
    job.wait_round(0, size=1, attempt=2)
    with preempted(job):
        pass
    job.wait_round(0, size=1, attempt=3)
    assert job.finish() == ("COMPLETED", "0:0"), job.describe()
    output = job.output.read_text()
    assert re.findall(r"STOPPING .*?(SIG\w+)", output) == ["SIGUSR1", "SIGTERM"], output
    assert output.count("refuse to requeue") == 1
    assert "on the host" not in output


def test_a_step_without_slurms_variables_names_them_instead_of_its_size(enter, tmp_path):
    command = ["srun", "--nodes=2", enter, "--cleanenv", "perdure", "run", "--active-world-size=2", "--", "python"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WITHIN_S)
    assert (done.returncode, done.stderr) == (ExitCode.USAGE, Mentions("--cleanenv"))
    assert "lower active_world_size" not in done.stderr


def test_a_job_on_the_host_warns_that_slurm_will_not_requeue_it(submit):
    job = submit(options=("--nodes=1", "--no-requeue"), ranks=1)
    until(lambda: any(f"JobId={job.id} Requeue=1" in line["text"] for line in job.log("allocation")), job.describe)
