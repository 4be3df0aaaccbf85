"""What a newer Bridge may add to its checkpoint manager and its options without losing perdure's writer."""

import sys
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.checkpoints.perdure_writer.version_checks import (
    CHECKPOINTING,
    unknown_interface,
    unknown_option,
)


@pytest.fixture(autouse=True)
def newer_bridge(monkeypatch):
    monkeypatch.setitem(sys.modules, "megatron.bridge.package_info", SimpleNamespace(__version__="0.9.0+abc"))


@dataclass
class CheckpointConfig:
    save: str | None = None
    mirrors: list = field(default_factory=list)


def test_a_new_option_counts_only_if_it_is_set():
    assert not unknown_option("Bridge 0.9.0", CheckpointConfig(save="run"))
    assert unknown_option("Bridge 0.9.0", CheckpointConfig(mirrors=["other"])).endswith(
        "checkpoint.mirrors = ['other']"
    )


def test_a_new_method_of_the_manager_or_value_for_a_save_is_named(monkeypatch):
    manager = type("DefaultCheckpointManager", (), {"save": print})
    bridge = SimpleNamespace(DefaultCheckpointManager=manager)
    monkeypatch.setitem(sys.modules, CHECKPOINTING, bridge)
    assert not unknown_interface()
    bridge.CheckpointSaveContext = CheckpointConfig
    assert "mirrors" in unknown_interface()
    manager.flush = print
    assert unknown_interface().endswith("does not know: flush")
