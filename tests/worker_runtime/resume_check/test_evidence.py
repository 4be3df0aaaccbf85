"""What a rank offers as a proof that a resume is wrong, and which files of its set-up it names as the cause."""

import os
import runpy
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import replace

from perdure.protocol.checkpoints import SaveId
from perdure.protocol.run_files.editions import Edition
from perdure.worker_runtime.resume_check import check as check_module
from perdure.worker_runtime.resume_check import setup_files
from perdure.worker_runtime.resume_check.comparing import weigh
from perdure.worker_runtime.resume_check.records import Batch, Entry, StepRecord
from perdure.worker_runtime.resume_check.setup_files import SetupFiles

from . import test_check
from .test_check import SAVED, Trainer
from .test_comparing import EXACT, INEXACT


@pytest.fixture
def set_edition(monkeypatch, tmp_path):
    def set_to(number):
        edition = number and Edition(number, str(tmp_path))
        monkeypatch.setattr(check_module, "edition_of_process", lambda: edition)

    return set_to


@pytest.fixture
def trainer(tmp_path, set_edition, monkeypatch):
    """A trainer whose inputs are the same in each run, without a timestamp or an unseeded generator."""
    monkeypatch.setattr(test_check, "time", SimpleNamespace(time_ns=int))
    monkeypatch.setattr(test_check, "random", SimpleNamespace(seed=int))
    set_edition(1)
    trainer = Trainer(tmp_path)
    trainer.train()
    return trainer


@pytest.mark.parametrize(
    ("options", "is_adverse"),
    [
        ({}, False),
        ({"scale": 1.001}, False),
        ({"scale": 1.02}, False),
        ({"scale": 1.1}, True),
        ({"scale": float("nan")}, True),
        ({"scale": 2, "shift": 1}, False),
        ({"rate": 0.02}, True),
        ({"warms_up": True}, False),
    ],
)
def test_only_other_rates_and_a_far_loss_for_the_same_inputs_are_adverse(trainer, options, is_adverse):
    trainer.resume(**options)
    evidence = trainer.reports[-1].evidence
    assert (evidence.is_adverse, evidence.is_final) == (is_adverse, True)


def test_a_requeue_has_evidence_although_it_is_another_attempt(trainer):
    assert trainer.resume({"attempt_id": 9 << 32}, rate=0.5) == ["OTHER_RATES"]
    assert trainer.reports[-1].evidence.is_adverse


@pytest.mark.parametrize(("edition", "enter"), [(2, {}), (None, {}), (1, {"world_size": 2}), (1, {"doubted": (4,)})])
def test_other_files_another_world_and_a_rejected_step_give_no_evidence(trainer, set_edition, edition, enter):
    set_edition(edition)
    trainer.resume(enter, scale=2, rate=0.5)
    assert not any(report.evidence.is_adverse for report in trainer.reports)
    assert trainer.reports[-1].evidence.is_final


@pytest.mark.parametrize(("edition", "comparison"), [(1, "OTHER_RATES"), (2, "NO_RECORD"), (None, "NO_RECORD")])
def test_rates_that_the_load_has_replaced_are_excused_only_in_another_edition(
    trainer, set_edition, edition, comparison
):
    set_edition(edition)
    with resumed_round(trainer) as check:
        check.has_new_rates = True
        check.begin(3, SAVED)
        trainer.step(4, rate=0.5)
    assert (trainer.reports[-1].comparison.name, trainer.reports[-1].doubt) == (comparison, "")


def resumed_round(trainer):
    trainer.reports.clear()
    trainer.model.load_state_dict(trainer.saved[0])
    torch.set_rng_state(trainer.saved[1])
    return trainer.round()


def test_the_steps_are_still_examined_after_state_was_dropped(trainer):
    with resumed_round(trainer) as check:
        check.note_dropped_state(3, "momentum")
        check.begin(3, SAVED)
        trainer.step(4)
        trainer.step(5, scale=2)
    assert {report.comparison.name for report in trainer.reports} == {"DROPPED_STATE"}
    assert [report.evidence.is_adverse for report in trainer.reports] == [False, False, True]


def test_a_step_without_a_record_ends_the_wait_for_evidence(trainer):
    with resumed_round(trainer) as check:
        check.begin(3, SAVED)
        trainer.step(4)
        check.finish_record(5)
    assert [report.evidence.is_final for report in trainer.reports] == [False, True]


@pytest.mark.parametrize(("scale", "holds"), [(1, []), (2, ["OTHER_LOSS"])])
def test_a_save_before_the_boundary_waits_only_with_adverse_evidence(trainer, scale, holds):
    held = []
    with resumed_round(trainer) as check:
        check.hold = lambda: held.append(trainer.reports[-1].comparison.name)
        check.begin(3, SAVED)
        trainer.step(4, scale=scale, until="loss")
        trainer.optimizer.step()
        check.before_save()
        assert (held, trainer.reports[-1].evidence.count) == (holds, 1)
        assert check.inexact_step == (3 if holds else None)


@pytest.mark.parametrize(
    ("recorded", "rates", "conditions", "differs"),
    [
        ([[0.3]], [[torch.tensor(0.3).item()]], EXACT, False),
        ([[0.3]], [[0.301]], EXACT, True),
        ([[0.3]], [[0.301]], INEXACT, False),
        ([[0.3]], [[0.1], [0.3]], EXACT, False),  # a scaler had skipped the first optimizer
        ([[0.1], [0.3]], [[0.3]], EXACT, False),
        ([[0.3]], [[0.6], [0.6]], EXACT, True),
    ],
)
def test_rounding_and_skipped_updates_are_no_other_rates(recorded, rates, conditions, differs):
    step = StepRecord([2.5], [Batch(1, 2, further=0)], rates=recorded)
    entry = Entry(SaveId(10, 7, 0), "durable", conditions, [step])
    assert bool(weigh(entry, 0, replace(step, rates=rates), conditions).other_rate) == differs


# ---- the files of the set-up --------------------------------------------------------------------------------------


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return the files of a new process whose set-up is `read`. An audit hook cannot be removed, so one serves all."""
    monkeypatch.chdir(tmp_path)
    files = setup_files.SETUP_FILES
    monkeypatch.setattr(files, "is_in_setup", False)

    def start(read):
        files.watch()
        vars(files).update(vars(SetupFiles()), _has_hook=True)
        read()
        files.end_setup()
        return files

    return start


def edit(path, text):
    """Write in another process, as an editor does."""
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tee", path], input=text.encode(), stdout=subprocess.DEVNULL, check=True)


def changed_names(files, earlier):
    changed, _ = files.compare(earlier)
    return [os.path.relpath(path) for path in changed]


@pytest.mark.parametrize(
    ("path", "counts"),
    [
        *((path, True) for path in ("options.json", "conf/logistic/model.yaml", ".env", "options.py")),
        *((path, False) for path in ("train.log", "logs/metrics.json", "data.lock", "index_cache.json", "last.pt")),
        *((path, False) for path in ("out/checkpoint-10/state.json", ".git/HEAD", "latest", "site-packages/a/b.json")),
    ],
)
def test_an_edit_counts_unless_the_path_is_that_of_a_volatile_file(start, path, counts):
    edit(path, "scale = 1")
    read = (lambda: runpy.run_path(path)) if path.endswith(".py") else Path(path).read_text
    earlier = start(read).checksums
    edit(path, "scale = 1")
    assert changed_names(start(read), earlier) == []
    edit(path, "scale = 2")
    assert changed_names(start(read), earlier) == [path] * counts


@pytest.mark.parametrize("how", ["append", "replace"])
def test_a_file_that_the_training_writes_is_volatile(start, how):
    path = Path("best.json")
    edit(path, "1")
    files = start(path.read_text)
    if how == "append":
        with path.open("a") as file:
            file.write("2")
    else:
        edit("new", "2")
        Path("new").replace(path)
    earlier = files.checksums
    assert start(path.read_text).compare(earlier) == ([], [str(path.absolute())])


def test_a_counter_that_the_set_up_writes_is_volatile(start):
    path = Path("starts")
    edit(path, "1")
    earlier = start(lambda: path.write_text(path.read_text() + "1")).checksums
    assert changed_names(start(path.read_text), earlier) == []


@pytest.mark.parametrize(("edited_before", "counts"), [({1}, True), ({1, 2}, True), ({1, 2, 4, 5}, False)])
def test_a_file_that_changes_between_most_checkpoints_is_volatile(start, edited_before, counts):
    path = Path("status.json")
    edit(path, "")
    files = start(path.read_text)
    for checkpoint in range(1, 6):
        if checkpoint in edited_before:
            edit(path, "." * checkpoint)
        files.look()
    earlier = files.checksums
    assert bool(changed_names(start(path.read_text), earlier)) == counts


def test_a_file_that_changes_again_during_the_resume_is_volatile(start):
    path = Path("status.json")
    edit(path, "1")
    earlier = start(path.read_text).checksums
    edit(path, "22")
    files = start(path.read_text)
    edit(path, "333")
    assert changed_names(files, earlier) == []


def test_modules_pipes_large_files_and_reads_of_the_training_are_left_out(start, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(setup_files, "MOST_FILES", 2)
    for name in ("first_module.py", "second_module.py", "options.json", "sample.txt"):
        edit(name, "")
    edit("large.bin", "x" * (setup_files.LARGEST_BYTES + 1))
    os.mkfifo("pipe")

    def read():
        for name in ("first_module", "second_module"):
            monkeypatch.setitem(sys.modules, name, __import__(name))
        os.close(os.open("pipe", os.O_RDONLY | os.O_NONBLOCK))
        for name in ("large.bin", "first_module.py", "options.json"):
            Path(name).read_text()

    files = start(read)
    Path("sample.txt").read_text()
    assert files.compare(dict.fromkeys(files.checksums, 1)) == ([str(tmp_path / "options.json")], [])
