"""The batches that a step takes from an external loader, with kernels whose losses may differ a little."""

import time
from dataclasses import make_dataclass
from unittest import mock

import numpy as np
import pytest
import torch

from perdure.worker_runtime.resume_check import recorder
from perdure.worker_runtime.resume_check.batch_hashes import hash_batch, hash_taken
from perdure.worker_runtime.resume_check.records import Batch, TakenBatch

from .test_check import SAVED, Trainer

EnergonBatch = make_dataclass("EnergonBatch", ["__restore_key__", "keys", "tokens"], slots=True)


def tokens(number):
    return torch.arange(8).view(2, 4) + number


def masked(number):
    return {"mask": torch.ones(2, 4, 4), "tokens": tokens(number), "worker": torch.full((2,), time.time_ns())}


def slotted(number):
    return EnergonBatch(torch.full((9, 9), time.time_ns()), [str(time.time_ns())] * 40, tokens(number))


def listed(number):
    return [time.time_ns(), np.full((2, 2), time.time()), tokens(number).numpy()]


def on_gpu(number):
    return {"tokens": tokens(number).to("meta"), "mask": torch.ones(2, 4, 4)}


def partly_on_gpu(number):
    return {"tokens": tokens(number), "pixels": torch.ones(9, 9, device="meta")}


def text(number):
    return {"text": [str(number)], "worker": torch.tensor(time.time_ns())}


def unreadable(number):
    return type("Odd", (dict,), {"__getitem__": lambda self, key: 1 / 0})(tokens=number)


@pytest.fixture
def resume(tmp_path, monkeypatch):
    """Return a function that gives the last report, after `before` and `after` have noted the batches of two rounds."""
    monkeypatch.setattr(recorder.Recorder, "kernels", lambda self: ("", False))
    trainer = Trainer(tmp_path)

    def run(note, loss, checkpoint):
        with trainer.round() as check:
            check.has_external_loader = True
            check.begin(3, checkpoint)
            if checkpoint is None:
                check.follow_checkpoint(SAVED, "durable")
            note(check)
            check.note_backward([torch.tensor(loss)])
            check.finish_record(4)

    def resume(before, after, loss=1.01):
        run(before, 1.0, None)
        run(after, loss, SAVED)
        report = trainer.reports[-1]
        assert report.has_external_loader
        return report.comparison.name, report.has_same_batch

    return resume


def taking(*batches, loaded=None):
    """batches: each with the number of its iterator. loaded: what a DataLoader behind that iterator has yielded."""

    def note(check):
        check.note_loaded(loaded)
        for source, batch in batches:
            check.note_taken(source, batch)

    return note


@pytest.mark.parametrize("make", [masked, slotted, listed])
@pytest.mark.parametrize(
    ("number", "loss", "expected"),
    [(1, 1.01, ("CLOSE_LOSS", True)), (2, 1.01, ("OTHER_BATCH", False)), (2, 1.0, ("SAME_LOSS", False))],
)
def test_other_samples_count_unless_the_loss_has_the_same_bits(resume, make, number, loss, expected):
    assert resume(taking((0, make(1))), taking((0, make(number))), loss) == expected


@pytest.mark.parametrize("make", [on_gpu, partly_on_gpu, text, unreadable, lambda number: object()])
def test_a_batch_whose_samples_cannot_all_be_read_confirms_nothing(resume, make):
    assert resume(taking((0, make(1))), taking((0, make(1)))) == ("CLOSE_LOSS", False)


def test_the_readable_part_of_a_batch_can_still_differ(resume):
    assert resume(taking((0, partly_on_gpu(1))), taking((0, partly_on_gpu(2))))[0] == "OTHER_BATCH"


def test_virtual_stages_may_read_in_another_order(resume):
    a, b, c = (0, masked(1)), (0, masked(2)), (1, masked(3))
    assert resume(taking(a, b, c), taking(a, c, b)) == ("CLOSE_LOSS", True)


def test_a_dataloader_behind_the_iterator_is_not_hashed_too(resume, monkeypatch):
    monkeypatch.setattr(recorder, "hash_batch", hashing := mock.Mock())
    before, after = (taking((0, masked(1)), loaded=tokens(ahead)) for ahead in (2, 3))
    assert resume(before, after) == ("CLOSE_LOSS", True)
    hashing.assert_not_called()


def test_a_dataloader_stands_for_a_batch_that_has_moved_to_the_gpu(resume):
    same = taking((0, on_gpu(1)), loaded=tokens(1))
    assert resume(same, same) == ("CLOSE_LOSS", True)


@pytest.mark.parametrize(
    ("earlier", "expected"),
    [(tokens(1), ("CLOSE_LOSS", True)), (tokens(2), ("OTHER_BATCH", False)), (None, ("CLOSE_LOSS", False))],
)
def test_a_record_of_an_earlier_release_is_compared_as_before(resume, earlier, expected):
    assert resume(taking(loaded=earlier), taking((0, masked(1)), loaded=tokens(1))) == expected


def test_the_hashes_are_stored_data():
    batch = (0, 7, EnergonBatch(None, ["a"], tokens(1)), {"__key__": "a", "tokens": tokens(2)})
    assert hash_batch(batch) == Batch(13852900314250000309, 5781354689458027181)  # as in release 0.9
    assert hash_taken(batch) == TakenBatch(9183723541764583488, 15538397800007916717, is_readable=True)
