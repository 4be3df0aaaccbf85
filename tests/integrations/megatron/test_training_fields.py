"""A rank compares the fields that determine its training with the job's."""

from types import SimpleNamespace

import pytest

from perdure.integrations.megatron import training_fields
from perdure.integrations.megatron.training_fields import FIELDS, ConfigurationMismatch, TrainingFields
from perdure.protocol.control.script_requests import TRAINING_FIELDS
from perdure.protocol.settings import Settings


@pytest.fixture
def compare(monkeypatch):
    """Return a function that compares a rank's block `train` and its `save` with those of the first process."""
    monkeypatch.setattr(training_fields, "_jobs_directories", {})

    def fields_of(calls, save="run", **train):
        monkeypatch.setattr(TrainingFields, "_saves", ["earlier"] * calls)
        return TrainingFields(dict.fromkeys(FIELDS) | {"train": SimpleNamespace(**train)}, save)

    def check(first, own, *, calls=0, **settings):
        monkeypatch.setenv(TRAINING_FIELDS, fields_of(calls, **first).settings()[TRAINING_FIELDS])
        fields_of(calls, **own).check(SimpleNamespace(rank=3, settings=Settings(**settings)))

    return check


def test_a_difference_names_the_field_both_values_and_the_fix(compare):
    compare({"global_batch_size": 8, "exit_interval": 1}, {"global_batch_size": 8, "exit_interval": 2})
    with pytest.raises(ConfigurationMismatch, match=r"rank 3 has train.global_batch_size = 4 instead of 8.*reload"):
        compare({"global_batch_size": 8}, {"global_batch_size": 4})


def test_a_field_that_an_earlier_training_has_filled_is_no_difference(compare):
    compare({"eval_global_batch_size": 8}, {"eval_global_batch_size": None}, calls=1)
    with pytest.raises(ConfigurationMismatch, match="None instead of 8"):
        compare({"eval_global_batch_size": 8}, {"eval_global_batch_size": None})


def test_a_process_with_another_directory_uses_the_jobs(compare):
    compare({"save": "/monday"}, {"save": "/tuesday"})
    checkpoint = SimpleNamespace(save="/tuesday", load="/tuesday2", pretrained_checkpoint="/tuesday/iter_1")
    training_fields.use_jobs_paths(checkpoint)
    assert vars(checkpoint) == {"save": "/monday", "load": "/tuesday2", "pretrained_checkpoint": "/monday/iter_1"}


def test_the_directory_of_a_later_call_counts_unless_the_launcher_has_replaced_it(compare):
    compare({"save": "monday"}, {"save": "tuesday"}, calls=1, save="/launchers")
    with pytest.raises(ConfigurationMismatch, match=r"checkpoint\.save = .*tuesday instead of .*monday"):
        compare({"save": "monday"}, {"save": "tuesday"}, calls=1)
