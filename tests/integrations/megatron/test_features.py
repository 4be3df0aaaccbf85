"""The line that lists a job's resiliency features names only those that have an effect."""

from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.features import log_features
from perdure.protocol.host.private_tier import private_directory
from perdure.protocol.settings import Settings
from perdure.worker_runtime.rank.reuse.leftover_groups import LeftoverGroups

from .manual import FEATURES

IMPLIED_TIER = {
    "save": "/run",
    "non_persistent_save_interval": "auto",
    "non_persistent_local_ckpt_dir": private_directory(1000, "/run"),
}


def features(*, writer=True, checkpoint=None, **settings):
    """Return the features of a script that enables all of them, in a job with `settings`."""
    local = {"save": "/run", "non_persistent_ckpt_type": "local", "non_persistent_save_interval": 3}
    blocks = {
        "ft": SimpleNamespace(enable_ft_package=True),
        "inprocess_restart": SimpleNamespace(enabled=True),
        "rerun_state_machine": SimpleNamespace(rerun_mode="validate_results"),
        "checkpoint": SimpleNamespace(**local | (checkpoint or {})),
    }
    lines = []
    round = SimpleNamespace(rank=0, settings=Settings(**settings), log=lines.append)
    log_features(blocks, round, SimpleNamespace(writer=writer or None, standbys=SimpleNamespace(is_on=False)))
    (line,) = lines
    return set(line.removeprefix("resiliency features: ").split(", "))


@pytest.fixture(autouse=True)
def no_group_of_the_script(monkeypatch):
    monkeypatch.setattr(LeftoverGroups, "belong_to_script", False)


def test_the_names_are_those_of_the_manual():
    assert features() == set(FEATURES)


@pytest.mark.parametrize(
    ("given", "missing"),
    [
        ({"straggler_detection": False}, {"straggler detection"}),
        ({"exit_signal_handler": False}, {"preemption"}),
        ({"restart_mode": "process"}, {"in-process restart"}),
        ({"async_save": False}, {"asynchronous checkpoints"}),
        ({"checkpoint": {"save": None}}, {"preemption", "asynchronous checkpoints", "local checkpoints"}),
        ({"checkpoint": {"save": "msc://bucket/run"}}, {"local checkpoints"}),
        ({"checkpoint": {"non_persistent_save_interval": None}}, {"local checkpoints"}),
        ({"non_persistent_save_interval": "auto"}, set()),
        (IMPLIED_TIER, {"local checkpoints"}),
        ({"non_persistent_save_interval": "auto", "writer": False}, {"local checkpoints"}),
    ],
)
def test_a_feature_without_effect_is_left_out(given, missing):
    assert set(FEATURES) - features(**given) == missing


def test_a_script_with_its_own_group_restarts_in_new_processes(monkeypatch):
    monkeypatch.setattr(LeftoverGroups, "belong_to_script", True)
    assert features() - set(FEATURES) == {"restart in new processes"}
