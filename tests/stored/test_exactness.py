"""What the checks of a training's resumes have found stays known, and earlier files have no such evidence."""

from pathlib import Path

from perdure.checkpoint_io.directory.training_file import IN_HOME, read_training
from perdure.protocol.exactness import NO_EVIDENCE, Exactness
from perdure.protocol.run_files.verdict import JobEnd

STORED = Path(__file__).parent
FOUND = Exactness(inexact_step=20, doubted_step=10, doubt="model.cache")


def test_the_record_of_a_training():
    assert read_training(STORED / "exactness-1" / IN_HOME).training.exactness == FOUND
    assert read_training(STORED / "training-1" / IN_HOME).training.exactness == NO_EVIDENCE


def test_the_verdict_of_a_job():
    end = JobEnd.read(STORED / "exactness-1/verdict.json")
    assert end.exactness == FOUND
    assert end.resumes == {"verified": 1, "unverified": 2, "not_exact": 3, "retried": 4, "refused": 5}
    assert JobEnd.read(STORED / "finished/history-1/verdict.json").exactness == NO_EVIDENCE
