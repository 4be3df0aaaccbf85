"""A resume from a checkpoint that was copied before the end of its step is refused only if it skips a change."""

import copy
import re
import time
import tracemalloc
import weakref
from contextlib import closing
from unittest.mock import MagicMock, Mock

import numpy as np
import pytest
import torch

import perdure
from perdure.checkpoint_io.restore.plan import StateMismatch
from perdure.protocol.checkpoints import Resume, SaveId
from perdure.protocol.settings import Settings
from perdure.worker_runtime.own_loop.local_state import is_loader
from perdure.worker_runtime.own_loop.own_loop import OwnLoop
from perdure.worker_runtime.resume_check.check import current_check


class Fault(Exception):
    pass


class Average:
    def __init__(self):
        self.total = torch.ones(1)

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"].clone()


class CurriculumLoader:
    """Neither a data loader nor a logger, despite its names."""

    def __init__(self):
        self.calls = 0

    def log(self):
        self.calls += 1

    def state_dict(self):
        return {"calls": self.calls}

    def load_state_dict(self, state):
        self.calls = state["calls"]


class Opaque(CurriculumLoader):
    def state_dict(self):
        return copy.deepcopy({"calls": self.calls})


class Trainer:
    """One round without `round.update`. It saves step 4, from which a later round resumes."""

    def __init__(self, folder, saved=None, inexact_data="refuse"):
        torch.manual_seed(0)
        self.model, self.saved, self.done = torch.nn.Linear(2, 2), saved, 4 if saved else 0
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.objects = {"model": self.model, "optimizer": self.optimizer, "scheduler": self.scheduler}
        self.objects["average"] = self.average = Average()
        self.objects["loader"] = self.loader = CurriculumLoader()
        self.objects["opaque"] = self.opaque = Opaque()
        self.replay = torch.zeros(100_000)
        self.replay[1 : self.done] = 1  # as the checkpoint has it
        self.state = perdure.exact_state(
            **self.objects, replay=self.replay, clock=0.0, train_time=float(self.done), epsilon=float(self.done)
        )
        self.objects["random"] = self.state["perdure"]["random"]
        for name, each in (saved or {}).items():
            self.objects[name].load_state_dict(each)
        enter = Mock(rank=0, world_size=1, attempt_id=7, original_attempt_id=7, round=int(bool(saved)), function=0)
        enter.resume, enter.settings = (
            saved and Resume(SaveId(4, 7, 0), 1),
            Settings(save=str(folder), inexact_data=inexact_data),
        )
        self.warn = Mock()
        context = Mock(world_size=1, orders=Mock(directory_of=lambda step: enter.settings.save))
        self.loop = OwnLoop(enter, context, Trainer.run.__code__, self.warn)
        self.loop.note_restore(self.state)

    def step(self):
        self.optimizer.zero_grad()
        self.model(torch.randn(2)).sum().backward()
        self.optimizer.step()

    def save(self, step):
        self.loop.note_due(step)
        if step == 4:
            self.saved = copy.deepcopy({name: each.state_dict() for name, each in self.objects.items()})
            self.loop.note_save(step, is_copied=True)

    def fail(self, step):
        if step == 4 and not self.done:
            raise Fault

    def run(self, script):
        with closing(self.loop):
            try:
                script(self)
            except Fault:
                self.loop.copies.cut_short(is_stored=False)
        return self


def followed_by(code):
    def script(t):
        for step in range(t.done + 1, 7):
            t.step()
            t.save(step)
            code(t, step)

    return script


def epochs(first):
    def script(t):
        for epoch in range(first(t.done), 3):
            for step in range(max(2 * epoch, t.done) + 1, 2 * epoch + 3):
                t.step()
                t.save(step)
            torch.rand(1)
            t.scheduler.step()

    return script


def saves_first(t):
    for step in range(t.done, 7):
        t.save(step)
        t.step()


def logs_to_an_object(t):
    for step in range(t.done + 1, 7):
        t.step()
        t.save(step)
        t.loader.log()


def counts_before_and_after(t):
    for step in range(t.done + 1, 7):
        t.loader.log()
        t.step()
        t.save(step)
        t.loader.log()


def saves_only_at_the_stop(code, *, catches_up=False):
    def script(t):
        for step in range(t.done + 1, 7):
            t.step()
            if step == 4:
                t.loop.leave()
                if catches_up:
                    code(t)
                t.saved = copy.deepcopy({name: value.state_dict() for name, value in t.objects.items()})
                t.loop.note_save(step, is_copied=True)
                return
            t.loop.note_stop_call()
            code(t)

    return script


def negate(t, step=0):
    t.model.weight.data.neg_()


def swaps_for_the_save(t):
    for step in range(t.done + 1, 7):
        t.step()
        negate(t)
        t.save(step)
        negate(t)


def stamps(t, step):
    t.state["clock"] = time.time_ns()


SKIPPING = {
    "value": (followed_by(lambda t, step: t.state.update(epsilon=step + 1.0)), "'epsilon'"),
    "named_like_a_clock": (followed_by(lambda t, step: t.state.update(train_time=step + 1.0)), "'train_time'"),
    "named_like_logging": (logs_to_an_object, "'loader.calls'"),
    "cut_before_a_count": (followed_by(lambda t, step: (t.fail(step), t.loader.log())), "'loader.calls'"),
    "counted_twice": (counts_before_and_after, "'loader.calls'"),
    "after_should_stop": (saves_only_at_the_stop(lambda t: t.loader.log()), "'loader.calls'"),
    "one_row": (followed_by(lambda t, step: t.replay[step].add_(1)), r"'replay\[:\]'"),
    "opaque_state_dict": (followed_by(lambda t, step: t.opaque.log()), "'opaque.calls'"),
    "scheduler": (followed_by(lambda t, step: t.scheduler.step()), "'optimizer.0.lr' after saving it"),
    "evaluation": (followed_by(lambda t, step: step == 4 and torch.rand(1)), "random number generators"),
    "weights": (swaps_for_the_save, "'model'"),
    "cut_after_change": (followed_by(lambda t, step: step == 4 and (torch.rand(1), t.fail(step))), "random"),
    "cut_before_change": (followed_by(lambda t, step: (t.fail(step), t.scheduler.step())), "'optimizer.0.lr'"),
    "next_epoch": (epochs(lambda done: done // 2), "after the inner loop"),
}
EXACT = {
    "nothing": followed_by(lambda t, step: t.model.eval()),
    "other_step": followed_by(lambda t, step: step == 2 and torch.rand(1)),
    "timer": followed_by(stamps),
    "logging_after_should_stop": saves_only_at_the_stop(print),
    "repeated_for_the_stop": saves_only_at_the_stop(lambda t: t.scheduler.step(), catches_up=True),
    "rewritten": followed_by(lambda t, step: t.replay.mul_(1)),
    "logging": followed_by(lambda t, step: print(step, t.average.total.item())),
    "cut_in_swap": followed_by(lambda t, step: (negate(t), t.fail(step), negate(t))),
    "same_epoch": epochs(lambda done: max(done - 1, 0) // 2),
    "swaps_back": lambda t: (t.done and negate(t), swaps_for_the_save(t)),
    "saves_first": saves_first,
}


@pytest.mark.parametrize(("script", "what"), SKIPPING.values(), ids=SKIPPING)
def test_a_resume_that_skips_a_change_is_refused_only_as_the_setting_says(tmp_path, monkeypatch, script, what):
    saved = Trainer(tmp_path).run(script).saved
    with pytest.raises(perdure.StateMismatch, match=f"{what}.*round.steps.*inexact_data=allow"):
        Trainer(tmp_path, saved).run(script)
    doubts = []
    monkeypatch.setattr(current_check(), "note_doubt", lambda find: doubts.append(find()))
    for setting in ("auto", "allow"):
        Trainer(tmp_path, saved, setting).run(script)
    assert [bool(doubt.refusal) for doubt in doubts] == [True, False]
    assert all(re.search(what, doubt.text) for doubt in doubts)


@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("script", EXACT.values(), ids=EXACT)
def test_a_resume_that_skips_nothing_continues(tmp_path, script):
    Trainer(tmp_path, Trainer(tmp_path).run(script).saved).run(script).warn.assert_not_called()


def test_the_time_of_the_last_log_line_is_no_change(tmp_path):
    def script(t):
        t.state["clock"] = began  # as the checkpoint has it
        followed_by(lambda t, step: step == 4 and t.state.update(clock=began + 1))(t)

    began = time.time()
    Trainer(tmp_path, Trainer(tmp_path).run(script).saved).run(script).warn.assert_not_called()


def test_a_large_array_is_compared_without_a_copy(tmp_path):
    def script(t):
        t.state["array"] = array = np.zeros((2000, 2000))
        tracemalloc.start()
        try:
            followed_by(lambda t, step: step == 4 and array[7].fill(1))(t)
            assert tracemalloc.get_traced_memory()[1] < array.nbytes
        finally:
            tracemalloc.stop()

    saved = Trainer(tmp_path).run(script).saved
    with pytest.raises(StateMismatch, match="'array'"):
        Trainer(tmp_path, saved).run(script)


def test_a_loader_is_known_by_its_type():
    assert is_loader(perdure.ResumableLoader(range(3)))
    assert not is_loader(CurriculumLoader())


def test_restored_state_dicts_are_not_kept_alive(tmp_path):
    trainer, moment = Trainer(tmp_path), torch.ones(1)
    trainer.loop.note_restore({"optimizer": {"moment": moment}})
    moment = weakref.ref(moment)
    assert moment() is None


def test_a_storage_error_fails_only_the_round(tmp_path, monkeypatch):
    saved = Trainer(tmp_path).run(EXACT["nothing"]).saved
    monkeypatch.setattr(
        "perdure.checkpoint_io.storage.directory.read_limited", Mock(side_effect=OSError("stale file handle"))
    )
    with pytest.raises(OSError, match="stale"):
        Trainer(tmp_path, saved)


def test_no_rank_waits_for_one_that_saved_before_it_learned_of_the_stop():
    store = torch.distributed.HashStore()
    context = MagicMock(world_size=2, store=lambda: store)
    loop = OwnLoop(Mock(resume=None, settings=Settings()), context, Trainer.run.__code__, Mock())
    loop.skip_unplanned_meeting(3)
    loop.skip_unplanned_meeting(3)
    assert store.add("perdure/finished/3", 0) == 1


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_resume_that_skips_the_update_of_an_average_is_refused(tmp_path, is_interrupted):
    script = followed_by(lambda t, step: (is_interrupted and t.fail(step), t.average.total.add_(1)))
    saved = Trainer(tmp_path).run(script).saved
    with pytest.raises(StateMismatch, match=r"average\.total"):
        Trainer(tmp_path, saved).run(script)


def test_a_change_that_the_next_step_undoes_is_no_evidence_against_an_interrupted_step(tmp_path):
    def script(t):
        for step in range(t.done + 1, 7):
            t.average.total.abs_()
            t.step()
            t.save(step)
            t.fail(step)
            t.average.total.neg_()

    resumed = Trainer(tmp_path, Trainer(tmp_path).run(script).saved).run(script)
    assert resumed.average.total == -1
