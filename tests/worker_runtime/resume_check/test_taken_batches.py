"""The batches of a step, also from an external loader, with kernels whose losses may differ a little."""

import time
from dataclasses import make_dataclass
from unittest import mock

import numpy as np
import pytest
import torch

from perdure.worker_runtime.resume_check import recorder
from perdure.worker_runtime.resume_check.batch_hashes import hash_batch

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


def packed(number):
    return {"mask": torch.ones(8, 8), "tokens": tokens(number).flatten(), "at": torch.arange(2) + time.time_ns()}


def padded(number):
    row = torch.zeros(1, 32768, dtype=torch.int64)
    row[:, 1:9] = tokens(number).flatten()
    return {"tokens": row}


def uncollated(number):
    return [{"mask": torch.ones(4, 4), "tokens": tokens(number).float()} for _ in range(16)]


def on_gpu(number):
    return {"tokens": tokens(number).to("meta"), "mask": torch.ones(2, 4, 4)}


def partly_on_gpu(number):
    return {"tokens": tokens(number), "pixels": torch.ones(9, 9, device="meta")}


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


def reporting(batch):
    return lambda check: check.note_batch(batch)


@pytest.mark.parametrize("note", [lambda batch: taking((0, batch)), lambda batch: taking(loaded=batch), reporting])
@pytest.mark.parametrize("make", [masked, slotted, listed, packed, padded, uncollated])
@pytest.mark.parametrize(
    ("number", "loss", "expected"),
    [(1, 1.01, ("CLOSE_LOSS", True)), (2, 1.01, ("OTHER_BATCH", False)), (2, 1.0, ("SAME_LOSS", False))],
)
def test_other_samples_count_unless_the_loss_has_the_same_bits(resume, note, make, number, loss, expected):
    assert resume(note(make(1)), note(make(number)), loss) == expected


@pytest.mark.parametrize("make", [on_gpu, partly_on_gpu, unreadable, lambda number: object()])
def test_a_batch_whose_samples_cannot_all_be_read_confirms_nothing(resume, make):
    assert resume(taking((0, make(1))), taking((0, make(1)))) == ("CLOSE_LOSS", False)


@pytest.mark.parametrize("make", [lambda number: {"text": [str(number)]}, lambda number: torch.tensor([number])])
def test_a_close_loss_verifies_no_other_text_or_index(resume, make):
    assert resume(reporting(make(1)), reporting(make(1))) == ("CLOSE_LOSS", False)
    assert resume(reporting(make(1)), reporting(make(2))) == ("NO_RECORD", False)


def test_the_readable_part_of_a_batch_can_still_differ(resume):
    assert resume(taking((0, partly_on_gpu(1))), taking((0, partly_on_gpu(2))))[0] == "OTHER_BATCH"


def test_virtual_stages_may_read_in_another_order(resume):
    a, b, c = (0, masked(1)), (0, masked(2)), (1, masked(3))
    assert resume(taking(a, b, c), taking(a, c, b)) == ("CLOSE_LOSS", True)


def test_a_dataloader_behind_the_iterator_is_not_hashed_too(resume, monkeypatch):
    monkeypatch.setattr(recorder, "hash_batch", hashing := mock.Mock(wraps=hash_batch))
    before, after = (taking((0, masked(1)), loaded=tokens(ahead)) for ahead in (2, 3))
    assert resume(before, after) == ("CLOSE_LOSS", True)
    assert hashing.call_count == 2


@pytest.mark.parametrize(("number", "expected"), [(1, ("CLOSE_LOSS", True)), (2, ("OTHER_BATCH", False))])
def test_a_dataloader_stands_for_a_batch_that_has_moved_to_the_gpu(resume, number, expected):
    assert resume(taking((0, on_gpu(1)), loaded=tokens(1)), taking((0, on_gpu(1)), loaded=tokens(number))) == expected


def test_the_hashes_are_stored_data():
    batch = (0, 7, EnergonBatch(None, ["a"], tokens(1)), {"__key__": "a", "tokens": tokens(2)})
    hashes = hash_batch(batch)
    assert hashes[:3] == (9183723541764583488, 15538397800007916717, True)  # as in release 0.11
    assert hashes.further == 4056267949007141903
