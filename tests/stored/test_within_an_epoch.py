"""A stored checkpoint from within an epoch resumes with the epoch's variables, the passed ones and the loop's own."""

import tarfile
from pathlib import Path

import pytest

from .test_stopped_job import SIGNING_KEY

UNDISTURBED = (
    "result: [[-592.145263671875, -682.52392578125]] [(0, (-80034.0, [1, 2, 3, 4], 120.0)), "
    "(1, (-361800.94921875, [1, 2, 3, 4], -41017.21875)), (2, (-580386.5901794434, [1, 2, 3, 4], -52832.658630371094))]"
)
OWN = "result: [-60.0, -262.0, -2.0] 12 78.0 step 2 high"


@pytest.mark.fault
@pytest.mark.parametrize(
    ("name", "step", "result"),
    [
        ("epoch-1", 6, UNDISTURBED),
        ("epoch-1-process", 2, "result: -15.0 5 True"),
        ("own-variables-1", 6, OWN),
        ("own-variables-2", 6, "result: -166430.0"),
        ("own-variables-3", 6, "result: 7140 [4, 8, 12] 78.0 [11, 12] 3"),
        ("own-variables-3-arrays", 6, "result: 4680 [ 0 78] 78 12"),
    ],
    ids=["first", "process", "own_variables", "own_generators", "own_histories", "own_arrays"],
)
def test_the_epoch_continues_exactly(launch, tmp_path, name, step, result):
    sample = Path(__file__).parent / name
    with tarfile.open(sample / "saves.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    env = {"PERDURE_SIGNING_KEY": SIGNING_KEY}
    job = launch((sample / "train.py").read_text(), head="", nproc=1, save=tmp_path / "saves", env=env)
    assert job.wait_end() == 0, job.output()
    assert f"resumes from step {step}" in job.output()
    assert result in job.output()
