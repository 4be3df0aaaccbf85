"""Scripts with loader workers, started as a user starts them.

Before Python 3.14, a rank forks its loader's workers by default. From then on, they come from a fork server that
imports the script, and get their data set pickled.
"""

import sys
import tempfile

import pytest

from perdure.protocol.exit_codes import ExitCode

from ...suites import in_release
from ..framework_scripts import DEADLINE_S, SCRIPTS, Script

pytestmark = [pytest.mark.fault, pytest.mark.cold]

SLOW_IMPORTS = {"soft_timeout": 200, "hard_timeout": 230, "barrier_timeout": 300, "forming_timeout": 300}


@pytest.fixture
def temporary():
    """Yield a short path for the sockets of multiprocessing, which a killed rank leaves behind."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        yield directory


@pytest.mark.parametrize("start_method", [in_release("fork"), "forkserver"])
@pytest.mark.parametrize("framework", ["loop", in_release("huggingface"), in_release("lightning")])
def test_a_kill_and_a_stop_change_no_bit(temporary, launch, tmp_path, framework, start_method):
    run = Script(launch, tmp_path, framework, 2, {"start_of_workers": start_method})
    run.command = [sys.executable, str(SCRIPTS / "with_workers" / f"train_{framework}.py")]
    run.env |= {"PYTHONPATH": str(SCRIPTS), "TMPDIR": temporary}
    job = run.start_job({"step 6": "kill 1", "step 11": "hold 0"}, framework=framework, **SLOW_IMPORTS)
    job.wait_for((run.work / "fault-step-11").exists, "step 11", DEADLINE_S)
    job.signal_all()
    job.wait_log("stop_step", "", DEADLINE_S)
    (run.work / "release-11").touch()
    assert job.wait_end(DEADLINE_S) == ExitCode.TERMINATED, job.output()[-9000:]
    assert {line["round"] for line in job.log("fault")} == {0}
    stopped = run.last_step()
    assert run.first_steps() == [1, 6]
    run.run_job({}, framework=framework, **SLOW_IMPORTS)
    assert run.first_steps() == [stopped + 1]
    assert run.digests() == run.run_alone()
