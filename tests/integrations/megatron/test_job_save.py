"""All processes of a job use one `save`."""

from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.checkpoints import job_save
from perdure.integrations.megatron.checkpoints.job_save import ConfigurationMismatch, JobSave
from perdure.protocol.control.script_requests import MEGATRON_SAVE
from perdure.protocol.settings import Settings


@pytest.fixture
def compare(monkeypatch):
    """Return a function that compares a rank's `save` with that of the first process."""
    monkeypatch.setattr(job_save, "_jobs_directories", {})

    def save_of(calls, save):
        monkeypatch.setattr(JobSave, "_saves", ["earlier"] * calls)
        return JobSave(save)

    def check(first, own, *, calls=0, **settings):
        monkeypatch.setenv(MEGATRON_SAVE, save_of(calls, first).settings()[MEGATRON_SAVE])
        save_of(calls, own).compare(SimpleNamespace(rank=3, settings=Settings(**settings)))

    return check


def test_a_process_with_another_directory_uses_the_jobs(compare):
    compare("/monday", "/tuesday")
    checkpoint = SimpleNamespace(save="/tuesday", load="/tuesday2", pretrained_checkpoint="/tuesday/iter_1")
    job_save.use_jobs_paths(checkpoint)
    assert vars(checkpoint) == {"save": "/monday", "load": "/tuesday2", "pretrained_checkpoint": "/monday/iter_1"}


def test_the_directory_of_a_later_call_counts_unless_the_launcher_has_replaced_it(compare):
    compare("monday", "tuesday", calls=1, save="/launchers")
    with pytest.raises(ConfigurationMismatch, match=r"checkpoint\.save = .*tuesday instead of .*monday"):
        compare("monday", "tuesday", calls=1)
