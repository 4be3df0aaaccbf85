"""An external loader that starts over after a resume is reported, and one that finds its own position is not."""

from dataclasses import make_dataclass
from itertools import count
from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from perdure.integrations.megatron.checkpoints.origin import FirstBatches, Origin, decode_origin
from perdure.integrations.megatron.checkpoints.resume import external_loader
from perdure.integrations.megatron.checkpoints.resume.external_loader import StartWatch, follow_external_loader
from perdure.protocol.patching.patches import Patches

from ...mentions import Mentions
from ...suites import in_release
from . import lm_jobs
from .jobs import BRIDGES, DEADLINE_S, IN_PROCESS, TWO_STAGES, logged, options, resumed_from

in_bridge_group = pytest.mark.xdist_group("bridge")
release = pytest.mark.release

NO_STATE = "must find its own position"
STARTED_OVER = "has started over"
STORED_ORIGIN = '{"format":1,"first_batches":{"step":0,"hashes":[11531156962708518879,8131555107986611709]}}'
EnergonBatch = make_dataclass("EnergonBatch", ["__restore_key__", "tokens"], slots=True)


def batch(number):
    return {"tokens": torch.full((2, 4), number), "mask": torch.ones(2, 4, 4), "worker": torch.randint(2**30, (2,))}


def train(saved, step, batches):
    """Return the origin that a round stores after `batches`, and its number of warnings."""
    origin, warn = Origin(), mock.Mock()
    watch = StartWatch(origin, saved, step, warn)
    for each in batches:
        watch.note(each)
    return decode_origin(origin.to_json()), warn.call_count


@pytest.mark.parametrize(
    "make",
    [batch, lambda n: EnergonBatch(torch.randint(2**30, (9, 9)), batch(n)["tokens"]), lambda n: [str(n), 1]],
    ids=["dict", "dataclass", "text"],
)
@pytest.mark.parametrize(
    ("first", "later", "warnings"),
    [
        ([1, 2, 3], [1, 2, 3], 1),
        ([1, 2, 3], [1], 1),
        ([1, 2, 3], [4, 1, 2], 0),
        ([1, 1, 2], [1, 2], 0),
        ([1], [1, 2], 1),
        ([1], [1, 1], 0),
        ([1], [2, 3], 0),
    ],
)
def test_a_resume_that_begins_with_the_trainings_first_batch_gets_one_warning(make, first, later, warnings):
    saved, _ = train(None, 0, map(make, first))
    assert train(saved, 3, map(make, later)) == (saved, warnings)


def test_the_first_batches_are_stored_data():
    saved = decode_origin(STORED_ORIGIN)
    assert train(saved, 3, [batch(1)])[1] == 1
    assert train(saved, 0, [batch(1), batch(2)]) == (saved, 0)  # not a later step


def test_a_training_of_an_earlier_release_keeps_the_batches_of_its_next_resume():
    saved, warnings = train(decode_origin('{"format":1}'), 3, [batch(1), batch(2)])
    assert (saved.first_batches, warnings) == (FirstBatches(3, mock.ANY), 0)
    assert train(saved, 6, [batch(1)])[1] == 1


@pytest.mark.parametrize("odd", [None, object(), {"tokens": torch.ones(2, 4, device="meta")}, mock.MagicMock(dict)])
def test_a_batch_that_cannot_be_read_is_not_kept(odd):
    assert train(None, 0, [odd, batch(1), batch(2)]) == (Origin(), 0)


class RerunDataIterator:
    def __init__(self, iterable):
        self.iterable = iterable

    def __next__(self):
        return next(self.iterable)


@pytest.fixture
def follow(monkeypatch):
    """Return a function that follows a stand-in for Megatron, whose builder returns `training`."""
    check, warn = mock.Mock(is_in_rerun=False, has_external_loader=False), mock.Mock()
    monkeypatch.setattr(external_loader, "ORIGINAL", __name__)
    monkeypatch.setattr(external_loader, "current_check", lambda: check)
    monkeypatch.setattr(external_loader, "warn_once", warn)

    def start(training, kind="external"):
        module = SimpleNamespace(train_step=lambda *iterators: list(map(next, iterators)))
        module.build_train_valid_test_data_iterators = lambda: (training, None, None)
        framework = SimpleNamespace(step=0, config=SimpleNamespace(dataset=SimpleNamespace(dataloader_type=kind)))
        load = SimpleNamespace(origin=Origin(), own_checkpoint=None)
        follow_external_loader(patches, SimpleNamespace(rank=0), framework, load, module, module, remedy="")
        assert module.build_train_valid_test_data_iterators()[0] is training
        return SimpleNamespace(step=module.train_step, check=check, warnings=warn.call_count, origin=load.origin)

    with Patches() as patches:
        yield start


def test_only_the_first_run_of_a_step_notes_batches_and_only_those_of_the_training(follow):
    first, second, validation = (RerunDataIterator(count(start)) for start in (10, 20, 30))
    megatron = follow([first, second])
    next(first)  # a skipped step
    assert megatron.origin.first_batches is not None
    assert megatron.step(first, validation, second) == [11, 30, 20]
    megatron.check.is_in_rerun = True
    megatron.step(first, second)
    assert megatron.check.note_taken.call_args_list == [mock.call(0, 11), mock.call(1, 20)]


RESTORABLE = RerunDataIterator(SimpleNamespace(restore_state=None))


@pytest.mark.parametrize(
    ("training", "kind", "warnings"),
    [
        (RerunDataIterator(count()), "external", 1),
        ([RESTORABLE], "external", 1),
        (RESTORABLE, "external", 0),
        (None, "external", 0),
        (RerunDataIterator(count()), "single", 0),
    ],
)
def test_only_an_external_loader_without_restore_state_must_find_its_position(follow, training, kind, warnings):
    megatron = follow(training, kind)
    assert (megatron.warnings, megatron.check.has_external_loader) == (warnings, kind == "external")


# ---- jobs -------------------------------------------------------------------------------------------------------


def run(pretrain, loader, faults=(), *, nproc=1, old=False, stop=None, warms_up=False, standbys=None, **blocks):
    blocks["train"] = {"train_iters": 8, "exit_interval": stop}
    blocks["checkpoint"] = {"save_interval": 4, "async_save": False} | blocks.get("checkpoint", {})
    given = options("dp", faults, **blocks) | {"loader": loader}
    settings = {"warm_up_stages": warms_up, "standby_interval": standbys}
    job = pretrain(given, nproc=nproc, old=old, script="external_loader_job.py", **settings)
    assert job.wait_end(DEADLINE_S) == 0, job.output()[-6000:]
    return job


def findings(job):
    """Return how often the job has given each of the two warnings, and the results of its resumes."""
    texts = [line["text"] for line in job.log()]
    counts = [sum(words in text for text in texts) for words in (NO_STATE, STARTED_OVER)]
    return *counts, [(line["result"], line["comparison"]) for line in job.log("resume_check")]


STOPPED = [("unverified", "no_record")]
OTHER_BATCH = [("not_exact", "other_batch")]
VERIFIED = [("verified", "same_loss")]
KILL = ["kill:0:8"]
"""By then, a thread has written the records of the steps after the checkpoint of step 4."""


@pytest.mark.fault
@pytest.mark.not_exact
@in_bridge_group
@pytest.mark.parametrize(
    ("loader", "old", "blocks"),
    [
        pytest.param("generator", False, {}, id="generator"),
        pytest.param("energon", "0.6", {}, id="energon-0.6"),
        pytest.param("generator", False, {"checkpoint": BRIDGES}, id="megatrons-writer", marks=release),
        pytest.param("generator", False, {"rerun_state_machine": {"rerun_mode": "report_determinism_stats"}},
                     id="reruns", marks=release),
    ],
)  # fmt: skip
def test_a_loader_that_starts_over_is_reported_after_a_stop_and_after_a_fault(pretrain, loader, old, blocks):
    assert findings(run(pretrain, loader, old=old, stop=2, **blocks)) == (1, 0, [])
    job = run(pretrain, loader, KILL, old=old, **blocks)
    assert resumed_from(job) == [0, 2, 4]
    assert findings(job) == (1, 2, STOPPED + OTHER_BATCH)
    warning = next(line["text"] for line in job.log() if STARTED_OVER in line["text"])
    assert warning == Mentions("consumed_train_samples", "existing checkpoint")


@pytest.mark.fault
@in_bridge_group
def test_the_manuals_loader_continues_the_training_of_a_generator(pretrain):
    job = run(pretrain, "generator", stop=2, standbys=1)
    assert "there are no standby checkpoints" in job.output()
    (features,) = (line["text"] for line in job.log() if "resiliency features" in line["text"])
    assert "standby" not in features

    job = run(pretrain, "manual", KILL)
    assert resumed_from(job) == [0, 2, 4]
    assert findings(job) == (0, 0, STOPPED + VERIFIED)
    assert "no dataloader state" in job.output()
    assert "restoring dataloader state at iteration 4" in job.output()


@pytest.mark.fault
@in_bridge_group
@pytest.mark.parametrize(("loader", "nproc"), [("positioned", 1), in_release("gpu", 1), in_release("positioned", 2)])
def test_a_loader_that_finds_its_own_position_is_verified(pretrain, loader, nproc):
    blocks = {"model": TWO_STAGES} if nproc == 2 else {}
    assert findings(run(pretrain, loader, KILL, nproc=nproc, **blocks)) == (1, 0, VERIFIED)


@pytest.mark.fault
@in_bridge_group
@release
def test_a_warm_up_of_virtual_stages_keeps_their_batches_and_the_iterators_attributes(pretrain):
    model = TWO_STAGES | {"num_layers": 4, "virtual_pipeline_model_parallel_size": 2}
    job = run(pretrain, "positioned", KILL, nproc=2, warms_up=True, model=model)
    assert logged(job, "stage_warm_up") == [Mentions("have warmed up")]
    assert findings(job) == (1, 0, VERIFIED)


@pytest.mark.fault
@pytest.mark.not_exact
@in_bridge_group
@release
def test_a_reused_process_and_a_local_checkpoint_know_the_first_batch(pretrain):
    local = {"non_persistent_ckpt_type": "local", "non_persistent_local_ckpt_dir": "local"}
    local |= {"non_persistent_save_interval": 1, "save_interval": 8}
    job = run(pretrain, "generator", ["raise:0:4"], checkpoint=local, inprocess_restart=IN_PROCESS)
    assert findings(job)[:2] == (1, 1)


@pytest.mark.fault
@in_bridge_group
@pytest.mark.parametrize(
    ("loader", "expected"),
    [
        pytest.param("generator", (1, 1, OTHER_BATCH), marks=pytest.mark.not_exact),
        in_release("positioned", (1, 0, VERIFIED)),
    ],
)
def test_megatron_lm(pretrain, loader, expected):
    arguments = "--save checkpoints --load checkpoints --save-interval 4 --train-iters 8 --dataloader-type external"
    given = {"arguments": f"{arguments} --eval-iters 0", "loader": loader, "faults": KILL}
    job = lm_jobs.run(pretrain, given, nproc=1)
    assert findings(job) == expected
    assert "get_train_state().consumed_train_samples" in job.output()  # as in tiny_megatron_lm.py
