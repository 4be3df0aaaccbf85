"""A stored checkpoint from within an epoch resumes with the epoch's variables and with the passed ones."""

import tarfile
from pathlib import Path

import pytest

SAMPLE = Path(__file__).parent / "epoch-1"
UNDISTURBED = (
    "result: [[-592.145263671875, -682.52392578125]] [(0, (-80034.0, [1, 2, 3, 4], 120.0)), "
    "(1, (-361800.94921875, [1, 2, 3, 4], -41017.21875)), (2, (-580386.5901794434, [1, 2, 3, 4], -52832.658630371094))]"
)


@pytest.mark.fault
def test_the_epoch_continues_exactly(launch, tmp_path):
    with tarfile.open(SAMPLE / "saves.tar.xz") as archive:
        archive.extractall(tmp_path, filter="data")
    job = launch((SAMPLE / "train.py").read_text(), head="", nproc=1, save=tmp_path / "saves")
    assert job.wait_end() == 0, job.output()
    assert "resumes from step 6" in job.output()
    assert UNDISTURBED in job.output()
