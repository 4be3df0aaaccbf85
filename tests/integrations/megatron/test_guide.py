"""The commands of docs/bridge.md run as printed in bin/stub, and its console lines are those of that job."""

import os
import re
import secrets
import subprocess
import time

import pytest

from ...faults.processes import kill_all_with
from ...tree import ROOT
from ..extra_packages import python_path

pytestmark = [pytest.mark.fault, pytest.mark.cold, pytest.mark.stub, pytest.mark.timeout(2400)]

PAGE = (ROOT / "docs" / "bridge.md").read_text()
SUBMIT, SELFTEST, REHEARSE, READ_RISK, KILL, INSPECT, STOP = re.findall(r"^```bash\n(.*?)^```", PAGE, re.S | re.M)
RISK_LINES, KILL_LINES, INSPECT_LINES = re.findall(r"^```text\n(.*?)^```", PAGE, re.S | re.M)
WITHIN_S = 1800
"""Six processes import Bridge at once, beside other tests."""


@pytest.fixture
def stub(gpus, tmp_path):
    """Return a function that runs bin/stub with arguments in `tmp_path`, and returns its output."""
    python_path("cuda/megatron", "cuda/bridge-requirements")  # skips the test, instead of installing them
    mark = secrets.token_hex(4)
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
    env = inherited | {"FAULTS_MARK": mark, "GLOO_SOCKET_IFNAME": "lo"}

    def run(*arguments):
        path = tmp_path / f"output-{time.monotonic_ns()}"
        with open(path, "w") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            done = subprocess.run([ROOT / "bin/stub", *arguments], cwd=tmp_path, env=env, timeout=WITHIN_S, **streams)
        assert done.returncode == 0, path.read_text()[-8000:]
        return path.read_text()

    yield run
    kill_all_with(mark)


def assert_has_lines(output, shown):
    """Compare without what a measured time decides: the numbers, and the form of their units."""

    def shape(text):
        text = re.sub(r"\d[\d.:-]*( ?(ms|s|min|kB|MB|steps?)\b)?", "", text)
        return " ".join(text.split())

    for line in shown.splitlines():
        assert shape(line.removesuffix("...")) in shape(output), f"no line {line!r} in:\n{output[-12000:]}"


def test_the_job_of_the_guide_goes_through_a_kill(stub, tmp_path):
    # A reader repeats this command until it prints something.
    await_risk = f"until {READ_RISK.strip()}; do kill -0 $!; sleep 0.5; done\n"
    output = stub("bash", "-ec", "".join([SUBMIT, await_risk, KILL, INSPECT, STOP, "wait"]))
    assert_has_lines(output, RISK_LINES)
    # Measured times choose the step of the resume. So they decide its tier, its cost, and whether a step is repeated.
    assert_has_lines(output, re.sub("not caught up.*", "...", INSPECT_LINES))
    console = (tmp_path / "trial.out").read_text()
    lines = re.sub(r" \(local tier\).*", "...", KILL_LINES)
    if "NO_RESCUE" not in console or "has no earlier loss" in console:
        lines = re.sub(r".*(NO_RESCUE|RESUME).*\n", "", lines)
    if "saved at the fault:" in console:  # the kill's moment gives another reason, such as an unfinished update
        lines = re.sub(r".*NO_RESCUE.*\n", "", lines)
    assert_has_lines(console, lines)
    assert "n2/0 takes rank 1" in console
    events = re.findall(r"\b(FAULT|NO_RESCUE|STANDBY|PROGRAM|RECOVERED) ", console)
    assert events[0] == "FAULT"
    for false_alarm in ("set save", " is lost", "unverified", "LOST_WORK"):
        assert false_alarm not in console


def test_the_example_goes_through_its_kill(stub):
    output = stub()
    assert "killed by SIGKILL, after 10 steps" in output
    assert "keeps Megatron's" not in output
    assert re.search(r"ENDED +the job ended with code 0", output)


@pytest.mark.release
def test_the_self_test_and_the_rehearsal_of_the_guide_pass(stub):
    stub("bash", "-ec", SELFTEST)
    assert re.search(r"^exact\b", stub("bash", "-ec", REHEARSE), re.M)
