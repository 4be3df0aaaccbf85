"""Which setups get perdure's writer with a Bridge that lacks the helpers of 0.8."""

import sys
from types import SimpleNamespace

import pytest

from perdure.integrations.megatron.checkpoints.perdure_writer.earlier_bridge import (
    HELPERS,
    layout_suffix,
    version_obstacle,
)
from perdure.integrations.megatron.checkpoints.perdure_writer.version_checks import CHECKPOINTING

from ...mentions import Mentions


class Config:
    __module__ = "megatron.bridge.training.config"

    def __init__(self, optimizer="adam", *, data_parallel_random_init=False, fp8_param_gather=False):
        self.optimizer = SimpleNamespace(optimizer=optimizer)
        self.rng = SimpleNamespace(data_parallel_random_init=data_parallel_random_init)
        self.ddp = SimpleNamespace(fp8_param_gather=fp8_param_gather)


@pytest.fixture
def install(monkeypatch):
    def install(version, helpers=()):
        monkeypatch.setitem(sys.modules, "megatron.bridge.package_info", SimpleNamespace(__version__=version))
        monkeypatch.setitem(sys.modules, CHECKPOINTING, SimpleNamespace(**dict.fromkeys(helpers)))

    return install


@pytest.mark.parametrize(
    ("version", "obstacle"),
    [
        ("0.6.0rc0+abc", None),
        ("0.7.0", None),
        ("0.10.0", Mentions("0.10.0", HELPERS[0])),
    ],
)
def test_only_the_versions_between_the_tested_ones_may_lack_the_helpers(install, version, obstacle):
    install(version)
    assert version_obstacle(Config()) == obstacle


@pytest.mark.parametrize(
    "option", [{"optimizer": "dist_muon"}, {"data_parallel_random_init": True}, {"fp8_param_gather": True}], ids=str
)
def test_some_options_need_the_newer_bridge(install, option):
    install("0.6.2")
    assert version_obstacle(Config(**option)) == Mentions(*option, "0.8", "0.6.2")
    install("0.8.0", HELPERS)
    assert version_obstacle(Config(**option)) is None


def test_the_layouts_of_the_newer_bridge_and_of_megatron_lm_have_no_suffix(install):
    install("0.6.2")
    assert layout_suffix(Config()) == " bridge-0.6"
    assert layout_suffix(SimpleNamespace()) == ""
    install("0.8.0", HELPERS)
    assert layout_suffix(Config()) == ""
