"""Which of torchtitan's own checkpoints a round loads, and which of them stay."""

import os
import shutil
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from perdure.integrations.torchtitan.checkpoints import TitanCheckpoints
from perdure.protocol.divergence import LossReport, LossState
from perdure.protocol.patching.patches import Patches
from perdure.protocol.settings import Settings
from perdure.worker_runtime.resume_check.check import RoundCheck
from perdure.worker_runtime.training.boundary.fallback import NativeCheckpoints


@pytest.mark.parametrize("marker", [".metadata", "metadata.pkl"])
def test_the_newest_complete_checkpoint_of_either_manager_is_loaded(tmp_path, marker):
    for step in (4, 8, 12):
        (tmp_path / f"step-{step}").mkdir()
    for step in (4, 8):
        (tmp_path / f"step-{step}" / marker).touch()
    training = SimpleNamespace(native=SimpleNamespace(choose=lambda path, step: path, chosen=None))
    manager = SimpleNamespace(folder=str(tmp_path))
    loaded = TitanCheckpoints(training, manager, 20).load(lambda step: (manager.folder, step), -1)
    assert loaded == (str(tmp_path), 8)


@pytest.mark.parametrize(("load_only", "expected"), [(False, [7]), (True, [])])
def test_a_requested_save_ignores_the_interval_once(tmp_path, load_only, expected):
    saved = []

    def save(step):
        if step % manager.interval == 0:
            saved.append(step)

    manager = SimpleNamespace(folder=str(tmp_path), interval=10, load_only=load_only, save=save)
    TitanCheckpoints(None, manager, 20).save_now(7)
    manager.save(8)
    assert saved == expected


class Manager:
    """Like torchtitan 0.2 with `keep_latest_k = 2`, which deletes within each save."""

    interval = 2

    def __init__(self, folder, *, is_async):
        self.folder = str(folder)
        self.purge_queue = SimpleNamespace(put=shutil.rmtree)
        self.save_future = MagicMock() if is_async else None

    def save(self, step, last_step):
        Path(self.folder, f"step-{step}").mkdir(parents=True)
        Path(self.folder, f"step-{step}", ".metadata").touch()
        for old in self.steps()[:-2]:
            self.purge_queue.put(f"{self.folder}/step-{old}")

    def steps(self):
        return sorted(int(name.removeprefix("step-")) for name in os.listdir(self.folder))


@pytest.fixture
def kept_after(tmp_path, monkeypatch):
    """Return a function that saves some steps in a new round at the fallback level, and lists the steps that stay."""
    monkeypatch.setattr("torch.distributed.barrier", lambda: None)

    def run(steps, *, loss=None, is_async=False, **settings):
        monkeypatch.setattr(RoundCheck, "current", RoundCheck())
        monkeypatch.setattr(RoundCheck.current, "latest_loss", lambda: loss)
        settings = Settings(save=str(tmp_path / "save"), **settings)
        round = MagicMock(rank=0, local_rank=0, world_size=1, attempt_id=1, settings=settings)
        round.must_save.return_value = False
        manager = Manager(tmp_path / "out", is_async=is_async)
        native = NativeCheckpoints(round, 0)
        native.open(manager.folder)
        native.choose(None)
        native.begin_steps(steps[0] - manager.interval, is_restored=False)
        training = SimpleNamespace(round=round, native=native, saves=False, phases=SimpleNamespace(saving=nullcontext))
        checkpoints = TitanCheckpoints(training, manager, 100)
        with Patches() as patches:
            checkpoints.guard_purges(patches)
            for step in steps:
                checkpoints.save(manager.save, step)
        return manager.steps()

    return run


@pytest.mark.parametrize("is_async", [False, True])
def test_keep_latest_k_spares_the_last_good_checkpoint_until_the_loss_is_finite(kept_after, is_async):
    kept_after = partial(kept_after, is_async=is_async)
    diverged = LossReport(0, 0, LossState.APPLIED, 6)
    assert kept_after([2, 4]) == [2, 4]
    assert kept_after([6, 8, 10], loss=diverged) == [4, 8, 10]
    assert kept_after([12], loss=diverged) == [4, 10, 12]
    assert kept_after([14], loss=LossReport(0, 0, LossState.FINITE, 13)) == [12, 14]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_save_deletes_only_with_the_present_loss_in_mind(kept_after, is_async):
    kept_after([2, 4], is_async=is_async)
    assert kept_after([6], loss=LossReport(0, 0, LossState.APPLIED, 5), is_async=is_async) == [2, 4, 6]


@pytest.mark.parametrize("is_async", [False, True])
def test_keep_latest_k_spares_the_milestones(kept_after, is_async):
    assert kept_after(range(2, 18, 2), is_async=is_async, save_retain_interval=6) == [6, 12, 14, 16]
