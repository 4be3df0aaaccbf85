"""When a checkpoint holds an external loader's state, and what becomes of a local one that lacks it."""

import errno
import pickle
import sys
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from perdure.checkpoint_io.restore.locate import RestoreError
from perdure.integrations.megatron import energon
from perdure.integrations.megatron.bridge import checkpointing
from perdure.integrations.megatron.checkpoints.origin import Origin, ResumeCandidate
from perdure.integrations.megatron.checkpoints.resume import loading
from perdure.integrations.megatron.checkpoints.standbys import eligibility, saving
from perdure.integrations.megatron.checkpoints.standbys.local_save import find_unsaved
from perdure.protocol.errors import is_permanent
from perdure.protocol.patching.patches import Patches

from ...mentions import Mentions


class Loader:
    def save_state(self): ...

    def restore_state(self, state): ...


def config_with(save="/save", **dataset):
    checkpoint = SimpleNamespace(save=save, save_interval=500)
    return SimpleNamespace(checkpoint=checkpoint, dataset=SimpleNamespace(**{"dataloader_type": "external"} | dataset))


@pytest.mark.parametrize(
    ("fields", "restores"),
    [
        ({}, True),
        ({"dataloader_save": "/states", "dataloader_load": "/states/"}, True),
        ({"dataloader_load": "/save/energon"}, True),
        ({"dataloader_save": "/states"}, False),
        ({"dataloader_load": "/base/energon"}, False),
        ({"dataloader_save": ""}, False),
        ({"dataloader_load": ""}, False),
        ({"dataloader_type": "single"}, False),
        ({"save": None}, False),
        ({"save": None, "dataloader_save": "/states", "dataloader_load": "/states"}, True),
    ],
)
def test_bridge_must_read_the_state_that_it_writes(monkeypatch, fields, restores):
    monkeypatch.setitem(sys.modules, checkpointing.CHECKPOINTING, SimpleNamespace())
    bridge = checkpointing.Bridge(SimpleNamespace(cfg=config_with(**fields)), None)
    assert bridge.restores_loader is restores


def test_the_launcher_may_set_save_after_the_script_is_judged():
    assert checkpointing._restores_loader(config_with(save=None))


def test_only_a_state_that_the_framework_does_not_restore_rules_standby_checkpoints_out():
    assert eligibility.standby_support(config_with(), restores_loader=True) == eligibility.StandbySupport()
    assert eligibility.standby_support(config_with()) == eligibility.StandbySupport()
    assert eligibility.standby_support(config_with(dataloader_save="/state")).obstacle == Mentions("dataloader_save")


def test_only_a_state_with_a_loader_has_the_second_format(monkeypatch):
    monkeypatch.setitem(sys.modules, "megatron.core.package_info", SimpleNamespace(MAJOR=0, MINOR=21))
    monkeypatch.setattr(eligibility, "layout_of", lambda config: "tp1")
    for kind, layout in (("single", "packed-1 tp1 cp1 core-0.21"), ("external", "packed-2 tp1 cp1 core-0.21")):
        config = SimpleNamespace(model=None, **vars(config_with(dataloader_type=kind)))
        assert eligibility.packed_layout(config) == layout


@pytest.mark.parametrize(
    ("restores", "iterator", "why"),
    [
        (True, SimpleNamespace(iterable=Loader()), None),
        (True, None, None),
        (True, SimpleNamespace(iterable=iter([])), None),
        (False, SimpleNamespace(iterable=Loader()), Mentions("does not restore")),
        (False, [SimpleNamespace(iterable=Loader())], Mentions("does not restore")),
        (False, SimpleNamespace(iterable=iter([])), None),
    ],
)
def test_the_loader_itself_decides(restores, iterator, why):
    chunk = MagicMock(ddp_config=SimpleNamespace(overlap_param_gather=False))
    loop = {"train_data_iterator": iterator, "optimizer": object(), "model": [chunk]}
    assert find_unsaved(MagicMock(restores_loader=restores, unsaved_state=None), loop) == why


def test_the_wait_for_the_workers_counts_in_the_cost_of_a_local_checkpoint(monkeypatch):
    """A standby checkpoint builds its state within the copy that is timed."""
    clock = [0.0]
    checkpointer = MagicMock()
    monkeypatch.setattr(saving, "checkpointer_of", lambda round: checkpointer)
    monkeypatch.setattr(saving, "monotonic", lambda: clock[-1])
    standbys = saving.MegatronStandbys(MagicMock(), MagicMock(), Origin(), MagicMock(), MagicMock())
    standbys._save_locally(3, lambda: clock.append(7.0))
    checkpointer.saver.pipeline.schedule.measurements.note_wait.assert_called_once_with(7.0)


def worker(snapshot, offset):
    return SimpleNamespace(state=None if snapshot is None else SimpleNamespace(sample_index=snapshot), offset=offset)


@pytest.mark.parametrize(
    ("reported", "restored", "true"),
    [
        (worker(1, 0), worker(1, 4), worker(1, 4)),
        (worker(1, 5), worker(1, 4), worker(1, 5)),
        (worker(6, 0), worker(1, 4), worker(6, 0)),
        (worker(None, 2), worker(1, 0), worker(1, 0)),
        (worker(None, 1), None, worker(None, 0)),
        (worker(0, 0), None, worker(0, 0)),
    ],
)
def test_a_worker_that_has_not_delivered_is_where_it_began(reported, restored, true):
    assert energon._corrected(reported, restored) == true


# ---- Megatron's own local checkpoints -----------------------------------------------------------------------------


@pytest.fixture
def load(monkeypatch):
    monkeypatch.setattr(loading, "first_of_any_rank", lambda reason: reason)
    load = loading.CheckpointLoad(MagicMock(rank=1), MagicMock(), Origin(attempt="1/0"), is_restart=True)
    load.chosen = ResumeCandidate(6, Origin(attempt="1/0"))
    return load


@pytest.mark.parametrize("origin", [None, Origin(attempt="1/0")])
def test_one_with_the_state_is_used(load, origin):
    load.chosen = ResumeCandidate(6, origin)
    states = []
    loader = SimpleNamespace(restore_state=states.append)
    load.restore_loader(loader, lambda: loader.restore_state("state"))
    assert states == ["state"]


@pytest.mark.parametrize(
    ("error", "is_final"),
    [
        (None, True),
        (RuntimeError("was saved for data-parallel size 1"), True),
        (EOFError(), True),
        (pickle.UnpicklingError(), True),
        (OSError(errno.EINVAL, "truncated"), True),
        (OSError(errno.ESTALE, "an outage"), False),
    ],
)
def test_one_without_the_whole_state_is_refused(load, error, is_final):
    with pytest.raises(RestoreError, match="rank 1's data loader") as raised:
        load.restore_loader(Loader(), MagicMock(side_effect=error))
    assert is_permanent(raised.value) is is_final


def test_a_stage_without_a_loader_follows_the_other_ranks(load, monkeypatch):
    load.restore_loader(None, MagicMock())
    monkeypatch.setattr(loading, "first_of_any_rank", lambda reason: ("rank 0 lacks it", False))
    with pytest.raises(RestoreError, match="rank 0 lacks it"):
        load.restore_loader(None, MagicMock())


def test_an_error_of_the_loader_itself_is_not_held_against_it(load):
    loader = SimpleNamespace(restore_state=lambda state: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        load.restore_loader(loader, lambda: loader.restore_state("state"))


@pytest.mark.parametrize(
    "chosen", [None, ResumeCandidate(6, None, "/save"), ResumeCandidate(6, Origin(attempt="1/1"))], ids=str
)
def test_other_checkpoints_are_left_to_bridge(load, chosen):
    load.chosen = chosen
    restore = MagicMock()
    load.restore_loader(Loader(), restore)
    restore.assert_called_once_with()


@pytest.mark.parametrize("skipped", [0, 2])
def test_iter_keeps_energons_state_unless_the_provider_has_read_from_it(monkeypatch, skipped):
    class EnergonDataloader(Loader):
        __module__ = "megatron"

        def __init__(self):
            self.numbers = (number for number in range(9))

        def __next__(self):
            return next(self.numbers)

        def __iter__(self):
            return self.numbers

    def build():
        batches = iter(EnergonDataloader())
        for _ in range(skipped):
            next(batches)
        return SimpleNamespace(iterable=batches), None, None

    builder = SimpleNamespace(build_train_valid_test_data_iterators=build)
    monkeypatch.setitem(sys.modules, energon.BUILDER_MODULE, builder)
    monkeypatch.setitem(sys.modules, energon.WRAPPER_MODULE, SimpleNamespace(EnergonDataloader=EnergonDataloader))
    with Patches() as patches:
        energon.repair_bridges_loaders(patches, SimpleNamespace(maybe_load_dataloader_state=lambda: None))
        loader = builder.build_train_valid_test_data_iterators()[0].iterable
    assert hasattr(loader, "restore_state") == (skipped == 0)
    assert next(loader) == skipped
