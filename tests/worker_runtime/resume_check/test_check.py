"""What a rank reports about a resume. Each round trains a real model, and passes its records on through the file."""

import copy
import os
import random
import shutil
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from msgspec.structs import replace
from torch.optim.optimizer import register_optimizer_step_post_hook

from perdure.checkpoint_io.writer import deferred_file
from perdure.checkpoint_io.writer.messages import DeferFile
from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.messages.agent_rank import Enter
from perdure.protocol.optional.switches import RESUME_CHECK, Handler, reset_switches
from perdure.protocol.reports.resume_check import Comparison, ResumeCheck
from perdure.protocol.settings import Settings
from perdure.worker_runtime.collectives.hooks import TorchHooks
from perdure.worker_runtime.collectives.waits import Waits
from perdure.worker_runtime.rank.script_calls import ScriptCalls
from perdure.worker_runtime.rank.step_cycle import StepCycle
from perdure.worker_runtime.resume_check import records
from perdure.worker_runtime.resume_check.check import Doubt, RoundCheck
from perdure.worker_runtime.resume_check.comparing import compare
from perdure.worker_runtime.resume_check.records import Batch, Conditions, Entry, StepRecord
from perdure.worker_runtime.shared.beat_page import BeatPage

SAVED = SaveId(3, 7, 0)
SAMPLE = Path(__file__).parents[2] / "stored" / "step-records-1.json"


class Trainer:
    def __init__(self, folder):
        self.settings = Settings(save=str(folder))
        self.reports = []
        self.deferred = []
        self.model = torch.nn.Linear(4, 1)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)

    def receive(self, message):
        if isinstance(message, ResumeCheck):
            self.reports.append(message)

    @contextmanager
    def round(self, **fields):
        self.check = RoundCheck()
        self.calls = ScriptCalls(StepCycle(None, self.check), None, self.check)
        enter = replace(Enter(0, 0, 1, 0, 1, "", 0, "job", attempt_id=7, settings=self.settings), **fields)
        self.check.open(
            enter, lambda: self.settings, self.receive, lambda *file: self.deferred.append(DeferFile(*file))
        )
        try:
            yield self.check
        finally:
            self.check.close()

    def step(self, step, *, shift=0, scale=1, rate=0.01, warms_up=False, until=""):
        self.optimizer.param_groups[0]["lr"] = rate / step
        inputs = torch.full((2, 4), float(step + shift))
        self.check.note_batch({"at": torch.tensor([time.time_ns()]), "inputs": inputs})
        if until == "batch":
            return
        random.seed()
        if warms_up:
            self.calls.note_backward([torch.zeros(())])
            self.calls.note_due(3)
        loss = scale * (self.model(inputs) + torch.rand(2, 1)).square().mean()
        self.optimizer.zero_grad()
        self.calls.note_backward([loss])
        loss.backward()
        if until == "loss":
            return
        self.optimizer.step()
        self.check.finish_record(step)
        self.check.follow_boundary(step)

    def train(self, *, until="", **options):
        """Save step 3 and train on, or with `until`, rescue it from within step 4."""
        with self.round() as check:
            check.begin(0, None)
            for step in (1, 2, 3):
                self.step(step)
            self.saved = copy.deepcopy(self.model.state_dict()), torch.get_rng_state()
            if until:
                self.step(4, until=until, **options)
                check.freeze()
                check.note_backward([torch.tensor(123.0)])  # the result of an aborted collective
                check.note_rescue(3)
                return
            check.note_checkpoint(SAVED, "durable")
            for step in (4, 5, 6):
                self.step(step, **options)

    def resume(self, enter=None, **options):
        self.reports.clear()
        self.model.load_state_dict(self.saved[0])
        torch.set_rng_state(self.saved[1])
        with self.round(**enter or {}) as check:
            check.begin(3, SAVED)
            for step in (4, 5, 6):
                self.step(step, **options)
        assert self.reports[-1].is_final
        return [report.comparison.name for report in self.reports]


@pytest.fixture
def trainer(tmp_path):
    return Trainer(tmp_path)


def test_timestamps_idle_generators_and_warm_ups_do_not_count(trainer):
    trainer.train()
    assert trainer.reports == []
    assert trainer.resume() == ["SAME_LOSS"] * 2
    assert [(report.step, report.count) for report in trainer.reports] == [(4, 1), (5, 2)]
    assert trainer.resume(warms_up=True) == ["SAME_LOSS"] * 2


def test_a_resume_that_differs_leaves_the_records_for_the_next_one(trainer):
    trainer.train()
    assert trainer.resume(shift=1) == ["OTHER_BATCH"]
    assert trainer.resume(rate=0.5) == ["OTHER_RATES"]
    assert trainer.resume() == ["SAME_LOSS"] * 2


@pytest.mark.parametrize("enter", [{"world_size": 2}, {"doubted": (4,)}, {"function": 1}])
def test_records_of_another_situation_are_no_evidence(trainer, enter):
    trainer.train()
    assert trainer.resume(enter, shift=1) == ["NO_RECORD"]


def test_a_loss_that_was_not_finite_is_no_evidence(trainer):
    trainer.train(until="loss", scale=float("nan"))
    assert trainer.resume() == ["NO_RECORD"]


def test_a_rescue_carries_what_the_interrupted_step_had_computed(trainer):
    trainer.train(until="loss")
    assert trainer.resume() == ["SAME_LOSS"]
    assert trainer.resume(rate=0.5) == ["OTHER_RATES"]
    trainer.train(until="batch")
    assert trainer.resume() == ["NO_RECORD"]
    assert trainer.resume(shift=1) == ["OTHER_BATCH"]


@pytest.fixture
def killed_after_standby(trainer, tmp_path, monkeypatch):
    """A block that follows a standby checkpoint of step 3. Only what the writer process has received outlives it."""
    monkeypatch.setattr(deferred_file, "WAIT_S", 30)

    @contextmanager
    def block():
        with trainer.round() as check:
            check.begin(2, None)
            trainer.step(3)
            trainer.saved = copy.deepcopy(trainer.model.state_dict()), torch.get_rng_state()
            check.follow_checkpoint(SAVED, "standby")
            yield check
            file = trainer.deferred[-1]
            assert not list(tmp_path.iterdir())
        shutil.rmtree(tmp_path / ".perdure-steps")
        deferred_file.write_deferred(file)

    return block


def test_the_writer_has_the_records_of_a_killed_rank_and_later_steps_send_nothing(trainer, killed_after_standby):
    with killed_after_standby():
        for step in range(4, 20):
            trainer.step(step)
        assert len(trainer.deferred) == 3
    assert trainer.deferred[-1].content == b"", "a survivor writes its records itself"
    assert trainer.resume() == ["SAME_LOSS"] * 2
    assert trainer.resume(shift=1) == ["OTHER_BATCH"]


@pytest.mark.parametrize(
    ("event", "expected"), [("freeze", "SAME_LOSS"), ("forget_losses", "NO_RECORD"), ("note_rerun", "NO_RECORD")]
)
def test_the_writer_has_an_unfinished_steps_loss_unless_it_is_suspect(trainer, killed_after_standby, event, expected):
    with killed_after_standby() as check:
        trainer.step(4, until="loss")
        getattr(check, event)()
    assert trainer.resume() == [expected]


def test_later_standby_checkpoints_do_not_displace_the_records_of_a_written_one(trainer, killed_after_standby):
    with killed_after_standby():
        trainer.step(4)
    with trainer.round() as check:
        check.begin(3, SAVED)
        for step in range(4, 9):
            trainer.step(step)
            check.follow_checkpoint(SaveId(step, 7, 1), "standby")
        deferred_file.write_deferred(trainer.deferred[-1])
    assert trainer.resume() == ["SAME_LOSS"]


def test_a_rerun_replaces_a_corrupt_loss_and_frequent_local_checkpoints_displace_no_durable_one(trainer, tmp_path):
    with trainer.round() as check:
        check.begin(0, None)
        for step in range(1, 100):
            check.note_backward([torch.tensor(0.5)])
            check.note_first_run()
            check.note_backward([torch.tensor(-1.0)])
            check.note_rerun()
            check.note_backward([torch.tensor(float(step))])
            check.note_checkpoint(SaveId(step, 7, 0), "durable" if step == 3 else "local")
    (path,) = tmp_path.glob("*/*")
    durable, *local = records.decode(path.read_bytes())
    assert [step.losses for step in durable.steps] == [[0.5, 4.0], [0.5, 5.0]]
    assert [entry.checkpoint.step for entry in local] == list(range(91, 99))


def test_a_report_has_the_present_doubts_and_known_differences(trainer):
    doubts = [Doubt("a hook", "register it earlier")]
    with trainer.round(resume=Resume(SAVED, 1)) as check:
        check.note_doubt(lambda: Doubt("a timer"))
        check.note_doubt(lambda: doubts.pop() if doubts else None)
        check.begin(3, SAVED)
        trainer.step(4)
        check.note_inexact("the stream has other batches")
    assert [(report.comparison.name, report.doubt, report.refusal) for report in trainer.reports] == [
        ("NO_RECORD", "a hook", "register it earlier"),
        ("OTHER_BATCH", "a timer", ""),
    ]


@pytest.mark.parametrize("content", [b"{", b'{"format": 2, "entries": []}'])
def test_an_unreadable_file_is_no_evidence_and_is_replaced(trainer, tmp_path, content):
    trainer.train()
    next(tmp_path.glob("*/*")).write_bytes(content)
    assert trainer.resume() == ["NO_RECORD"]
    trainer.train()
    assert trainer.resume() == ["SAME_LOSS"] * 2


def test_the_end_of_a_round_stores_its_records_without_waiting_for_the_disk(trainer, tmp_path, monkeypatch):
    synced = []
    monkeypatch.setattr(os, "fsync", synced.append)
    with trainer.round() as check:
        check.begin(2, None)
        trainer.step(3)
        check.follow_checkpoint(SAVED, "standby")
        trainer.step(4)
    (file,) = (tmp_path / ".perdure-steps").iterdir()
    assert [entry.checkpoint for entry in records.decode(file.read_bytes())] == [SAVED]
    assert synced == []


def test_steps_go_on_while_the_storage_hangs(trainer, monkeypatch):
    released = threading.Event()
    waits = []
    monkeypatch.setattr(records, "location_of", lambda directory: waits.append(released.wait(30)))
    with trainer.round() as check:
        check.begin(0, None)
        for step in range(1, 5):
            trainer.step(step)
            check.note_checkpoint(SaveId(step, 7, 0), "durable")
        released.set()
    assert set(waits) == {True}


@pytest.mark.switches_off
def test_a_failed_check_does_not_disturb_the_other_hooks_of_an_update(trainer):
    updates = []
    with trainer.round() as check:
        check.begin(0, None)
        with register_optimizer_step_post_hook(lambda *_: updates.append(1)):
            RESUME_CHECK.has_failed = True
            trainer.optimizer.step()
    assert updates == [1]


@pytest.mark.switches_off
def test_an_error_ends_only_the_check(trainer):
    failures = []
    reset_switches(Handler("rank 0", failures.append))

    class Unreadable(torch.Tensor):
        def item(self):
            raise NotImplementedError

    trainer.train()
    with trainer.round() as check:
        check.begin(3, SAVED)
        check.note_backward([torch.ones(()).as_subclass(Unreadable)])
        trainer.step(4)
    assert [report.comparison for report in trainer.reports] == [Comparison.NO_RECORD]
    assert [failure.part for failure in failures] == ["resume_check"]


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method`")  # from an import within the compiler
def test_a_compiled_step_is_recorded_and_compiled_only_once(trainer, tmp_path):
    graphs = []
    waits = Waits(BeatPage.create())
    hooks = TorchHooks(makers=waits.makers)

    @torch.compile(backend=lambda graph, inputs: graphs.append(graph) or graph)
    def train_step():
        trainer.model(torch.ones(4)).sum().backward()
        trainer.optimizer.step()

    counts = []
    hooks.install()
    try:
        for _ in range(2):
            with trainer.round():
                waits.listener = trainer.calls
                trainer.check.begin(0, None)
                for step in range(1, 5):
                    train_step()
                    trainer.check.note_checkpoint(SaveId(step, 7, 0), "durable")
                    counts.append(len(graphs))
    finally:
        hooks.remove()
    assert len(set(counts)) == 1, counts
    record = records.decode(next(tmp_path.glob("*/*")).read_bytes())[0].steps[0]
    assert (len(record.losses), record.rates) == (1, [[0.1]])


@pytest.mark.parametrize("skips_in_resume", [False, True])
def test_no_step_passes_for_a_skipped_one(trainer, skips_in_resume):
    def run(checkpoint, *, skips):
        with trainer.round() as check:
            check.begin(3, checkpoint)
            if checkpoint is None:
                check.follow_checkpoint(SAVED, "durable")
            if skips:
                check.note_skipped_step()
            for step in (4 + skips, 5 + skips):
                check.note_backward([torch.tensor(2.5)])  # a rank without batches, and the same loss by chance
                check.finish_record(step)

    run(None, skips=not skips_in_resume)
    run(SAVED, skips=skips_in_resume)
    assert {report.comparison for report in trainer.reports} == {Comparison.NO_RECORD}
    assert trainer.reports[-1].is_final
    assert trainer.reports[-1].evidence.is_final


def test_a_difference_after_a_change_by_the_user_remains_a_doubt(trainer):
    trainer.train()
    assert trainer.resume({"attempt_id": 9 << 32}, rate=0.5) == ["NO_RECORD"]
    assert "learning rate" in trainer.reports[-1].doubt
    assert not trainer.reports[-1].refusal


STEP = StepRecord([2.5], [Batch(1, 2, further=0)], {"torch": 3}, [[0.1]])
CONDITIONS = Conditions(2, 7, script=4, arguments=5, kernels="cpu", is_update_deterministic=True)
NEAR = {"losses": [2.5001]}


@pytest.mark.parametrize(
    ("step", "conditions", "expected"),
    [
        ({"batches": [Batch(8, 9, further=0)], "generators": {"torch": 9}}, {"script": 9}, "SAME_LOSS"),
        (NEAR, {}, "OTHER_LOSS"),
        (NEAR, {"attempt": 8}, "OTHER_LOSS"),
        (NEAR | {"generators": {"torch": 3, "python": 9}}, {}, "OTHER_LOSS"),
        (NEAR | {"generators": {"torch": 9}}, {}, "OTHER_RANDOM"),
        (NEAR | {"batches": [Batch(1, 9, further=0)]}, {}, "OTHER_BATCH"),
        (NEAR | {"batches": [Batch(1, 9, further=0)]}, {"kernels": ""}, "CLOSE_LOSS"),
        (NEAR | {"batches": [Batch(8, 9, further=0)]}, {"kernels": ""}, "OTHER_BATCH"),
        (NEAR, {"kernels": "another cpu"}, "CLOSE_LOSS"),
        ({"losses": [9.0, 2.5001], "generators": {"torch": 9}}, {"kernels": ""}, "CLOSE_LOSS"),  # after a warm-up
        (
            {"losses": [9.0, 2.5], "batches": [Batch(8, 9, further=0), Batch(1, 2, further=0)]},
            {},
            "NO_RECORD",
        ),  # one batch too early
        ({"losses": [3.0]}, {"kernels": ""}, "OTHER_LOSS"),
        ({"losses": [None]}, {"kernels": ""}, "OTHER_LOSS"),
        ({"rates": []}, {}, "SAME_LOSS"),  # a gradient scaler has skipped the update
        (NEAR | {"blank_steps": 1}, {}, "NO_RECORD"),
        (NEAR, {"script": 9}, "NO_RECORD"),
        (NEAR, {"attempt": 8, "arguments": 9}, "NO_RECORD"),
        ({"rates": [[0.2]]}, {"attempt": 8}, "NO_RECORD"),
    ],
)
def test_the_table_with_the_stored_sample(step, conditions, expected):
    (entry,) = records.decode(SAMPLE.read_bytes())
    assert entry == Entry(SAVED, "durable", CONDITIONS, [replace(STEP, batches=[Batch(1, 2)]), StepRecord([None])])
    assert compare(entry, 0, STEP, CONDITIONS).comparison is Comparison.SAME_LOSS
    entry.steps[0] = STEP
    assert compare(entry, 0, replace(STEP, **step), replace(CONDITIONS, **conditions)).comparison.name == expected


@pytest.mark.parametrize("kind", ["durable", "local", "standby"])
def test_the_hashes_of_further_state_need_no_recorded_step_and_overrule_an_equal_loss(trainer, kind):
    with trainer.round() as check:
        check.begin(2, None)
        trainer.step(3)
        check.note_state(3, {"scales": 2**64 - 1})
        check.note_checkpoint(SAVED, kind)
    trainer.reports.clear()
    with trainer.round() as check:
        check.begin(3, SAVED)
        assert check.saved_state == {"scales": 2**64 - 1}
        check.note_other_state("scales")
        assert [(report.comparison, report.detail) for report in trainer.reports] == [
            (Comparison.OTHER_STATE, "scales")
        ]
        trainer.step(4)
    assert [(report.comparison, report.evidence.is_final) for report in trainer.reports] == [
        (Comparison.OTHER_STATE, False),
        (Comparison.OTHER_STATE, True),
    ]


def test_each_report_says_why_the_resume_is_unconfirmed(trainer):
    trainer.train()
    trainer.model.load_state_dict(trainer.saved[0])
    torch.set_rng_state(trainer.saved[1])
    with trainer.round() as check:
        check.begin(3, SAVED)
        check.note_unconfirmed("has no record")
        trainer.step(4)
        trainer.step(5)
    assert [(each.comparison.name, each.unconfirmed) for each in trainer.reports] == [
        ("SAME_LOSS", "has no record")
    ] * 2
